"""Updates the servers of a running HAProxy through its runtime API, without a reload.

HAProxy's state is compared with the desired set:

- when the set changes;
- when its stats socket has been replaced, which indicates a restart or reload;
- every interval_s seconds in any case, with backoff while HAProxy is unreachable.

Each comparison starts by querying HAProxy's state, with one exception that saves time when the set changes: update()
sends the first commands before it returns, planned from the last known state (_send_early).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace

from kvstore.services.routing.haproxy.plan import (
    DEFAULT_SLOTS,
    IN_USE,
    Server,
    Target,
    UnreadableState,
    parse_state,
    parse_used_connections,
    plan,
    refusal,
    slot_given_address,
    targets,
    unwanted,
)
from kvstore.services.routing.haproxy.runtime_api import Exchange, ask, socket_identity
from kvstore.services.routing.proxy_updater import ProxyError, ProxyUpdater
from kvstore.shared.instance import Instance

MAX_PLANS = 4  # rounds of planning before converge() pauses
# HAProxy 3 responds before a slot has its new address, so the first state query may still show the old address.
MAX_ADDRESS_ATTEMPTS = 2
DELETE_RETRY_S = 0.02  # doubles up to interval_s
COMMANDS_PER_CONNECTION = 100
ANSWER_DELAY_S = 0.01
"""Seconds to wait before reading responses to early commands. HAProxy writes each response separately. A reader that
woke up for each response would take CPU time from HAProxy between the commands, and so delay the first requests to a
new server."""

log = logging.getLogger(__name__)


class HaproxyUpdater(ProxyUpdater):
    """Keeps one HAProxy backend in sync with a set of instances, which must have IP addresses."""

    look_s = 0.1
    works_again = "HAProxy answers again"

    def __init__(
        self,
        socket_path: str,
        backend: str,
        *,
        interval: float = 1.0,
        drain: float | None = None,
        server_options: str = "",
        slots: str = DEFAULT_SLOTS,
    ) -> None:
        """`interval` and `drain` are in seconds. Connections to a withdrawn instance are closed after `drain`, or never
        if `drain` is None. `server_options` are appended to `add server`, and `slots` is the `server-template`
        prefix."""
        super().__init__(interval)
        self._socket_path = socket_path
        self._backend = backend
        self._drain_s = drain
        self._server_options = server_options
        self._slots = slots
        self._unwanted_since: dict[str, float] = {}  # servers to remove, by name
        self._unusable: set[str] = set()  # slots that did not accept an address
        self._settled_state: dict[str, Server] | None = None  # HAProxy's state once it has converged
        self._early: tuple[Sequence[str], Exchange] | None = None  # commands that update() has sent
        self._early_at: float | None = None  # when update() sent those commands
        self._identity: tuple[int, ...] = ()  # the last result of socket_identity()
        self._delete_retry_s = DELETE_RETRY_S

    @property
    def is_settled(self) -> bool:
        """Whether HAProxy is in the desired state, except for servers that cannot be deleted yet."""
        return self._settled_state is not None

    def update(self, instances: Sequence[Instance]) -> None:
        self._send_early(instances)
        self._delete_retry_s = DELETE_RETRY_S
        super().update(instances)

    def _send_early(self, instances: Sequence[Instance]) -> None:
        """Sends the commands that follow from the last known state. Querying the state first would take as long as the
        rest of the update, and run() may have to wait for other tasks. If the known state was outdated, the next
        comparison corrects the result.

        This is skipped for a backend with slots, because only a fresh query shows whether a slot is free.
        """
        known = self._settled_state
        if known is None or any(server.is_slot for server in known.values()):
            return
        commands = self._plan(known, targets(instances))[:COMMANDS_PER_CONNECTION]
        if commands:
            with contextlib.suppress(ProxyError):  # run() will get the same error
                self._early = commands, Exchange(self._socket_path, commands)
                self._settled_state = None
                self._early_at = asyncio.get_running_loop().time()

    async def run(self) -> None:
        try:
            await super().run()
        finally:
            if self._early is not None:
                self._early[1].close()

    async def converge(self, instances: Sequence[Instance]) -> float:
        """Repeatedly queries HAProxy's state and sends the commands planned from it, until no more are needed."""
        if (identity := socket_identity(self._socket_path)) != self._identity:
            self._identity, self.failures = identity, 0
            self._unusable.clear()
        self._settled_state = None
        early_at, self._early_at = self._early_at, None
        if self._early is not None:
            (commands, exchange), self._early = self._early, None
            await self.wait(ANSWER_DELAY_S)
            self.changed.clear()
            self._check_answers(commands, await exchange.answers(), is_early=True)
        desired = targets(self.instances or ())
        attempts: Counter[str] = Counter()
        for _ in range(MAX_PLANS):
            current = await self._query_state()
            commands = self._plan(current, desired)
            if not commands:
                self.all_is_well()
                self._settled(current, early_at)
                return self.interval_s
            early_at = None  # the early commands were not sufficient
            attempts.update(slot for command in commands if (slot := slot_given_address(command)))
            # HAProxy accepted the address, but the slot still has another one.
            self._unusable |= {slot for slot, count in attempts.items() if count > MAX_ADDRESS_ATTEMPTS}
            is_done = await self._send(commands)
            if not is_done and all(command.startswith(("del ", "shutdown ")) for command in commands):
                self._settled(current, None)
                break
        pause_s, self._delete_retry_s = self._delete_retry_s, 2 * self._delete_retry_s
        return min(self.interval_s, pause_s)  # the connections that prevent a deletion may last long

    def _settled(self, state: dict[str, Server], early_at: float | None) -> None:
        """Records that HAProxy has converged. `early_at` is when the early commands were sent, if they were
        sufficient."""
        self._settled_state = state
        if not self.changed.is_set():
            self.on_settled(early_at or asyncio.get_running_loop().time())

    def _plan(self, current: Mapping[str, Server], desired: Mapping[str, Target]) -> list[str]:
        return plan(
            self._backend,
            current,
            desired,
            expired=self._expired(current, desired),
            unusable=self._unusable,
            options=self._server_options,
        )

    async def _query_state(self) -> dict[str, Server]:
        """Returns the servers that kvctl manages, by name. Raises ProxyError."""
        backend = self._backend
        queries = [f"show servers state {backend}", f"show servers conn {backend}"]
        state, connections = await ask(self._socket_path, queries)
        try:
            servers = parse_state(state, self._slots)
            has_slots = any(server.is_slot for server in servers.values())
            used = parse_used_connections(connections) if has_slots else {}
        except UnreadableState as error:
            raise ProxyError(f"backend {backend}: HAProxy says: {error}") from None
        return {name: replace(one, used_connections=used.get(name, 0)) for name, one in servers.items()}

    async def _send(self, commands: Sequence[str]) -> bool:
        """Returns False if a server cannot be deleted yet. Raises ProxyError."""
        is_done = True
        for start in range(0, len(commands), COMMANDS_PER_CONNECTION):
            batch = commands[start : start + COMMANDS_PER_CONNECTION]
            is_done &= self._check_answers(batch, await ask(self._socket_path, batch))
        return is_done

    def _check_answers(
        self, commands: Sequence[str], answers: Sequence[str], *, is_early: bool = False
    ) -> bool:
        """Logs the accepted and rejected commands. Returns False if a server cannot be deleted yet. If `is_early` is
        true, the commands were planned from an older state, so rejections are expected and not logged."""
        is_done, has_refusals = True, False
        done: list[str] = []
        for command, answer in zip(commands, answers, strict=True):
            if (reason := refusal(command, answer)) and is_early:
                has_refusals = True
            elif reason:
                self.warn_once(f"HAProxy refused {command!r}: {reason}")
                has_refusals = True
                self._unusable |= {slot_given_address(command) or ""} - {""}
            elif IN_USE in answer:
                is_done = False
            elif not command.startswith("shutdown "):
                done.append(command)
        if any(not command.startswith("del ") for command in done) or (done and is_done):
            log.info("HAProxy: %s", "; ".join(done))
        if not has_refusals:
            self.all_is_well()
        return is_done

    def _expired(self, current: Mapping[str, Server], desired: Mapping[str, Target]) -> set[str]:
        """Returns the names of the disabled servers whose drain time is over. The drain time starts when this process
        first sees that a server is unwanted, so it starts over when this process restarts."""
        now = asyncio.get_running_loop().time()
        removed = unwanted(current, desired)
        self._unwanted_since = {name: self._unwanted_since.get(name, now) for name in removed}
        drain_s = self._drain_s
        if drain_s is None:
            return set()
        if drain_s <= 0:
            return set(removed)
        expired = {name for name, since in self._unwanted_since.items() if now - since >= drain_s}
        return {name for name in expired if not current[name].is_enabled}

    def is_outdated(self) -> bool:
        """Whether HAProxy's socket was replaced."""
        return socket_identity(self._socket_path) != self._identity
