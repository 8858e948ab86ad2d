"""Updates the servers of the one HAProxy backend that --backend names.

HAProxy's state is compared with the desired set:

- when the set changes;
- when its stats socket has been replaced, which indicates a restart or reload;
- every interval_s seconds in any case, with backoff while HAProxy is unreachable.

Each comparison starts by querying HAProxy's state, with one exception that saves time when the set changes: update()
plans commands from the last known state, and sends them before it returns. These are the *early* commands
(_send_early).

A *slot* is a server that the configuration has preallocated with `server-template` (plan.py).
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Sequence, Set
from dataclasses import replace
from typing import Any

from kvstore.services.routing.directory import Directory
from kvstore.services.routing.haproxy.plan import (
    DEFAULT_SLOTS,
    IN_USE,
    Server,
    UnreadableState,
    parse_state,
    parse_used_connections,
    slot_given_address,
    targets,
)
from kvstore.services.routing.haproxy.runtime_api import COMMANDS_PER_WRITE, Connection
from kvstore.services.routing.haproxy.updater import ANSWER_DELAY_S, HaproxyUpdater
from kvstore.services.routing.proxy_updater import ProxyError
from kvstore.services.routing.setting_warnings import Setting

MAX_PLANS = 4  # rounds of planning before converge() pauses
# HAProxy 3 responds before a slot has its new address, so the first state query may still show the old address.
MAX_ADDRESS_ATTEMPTS = 2
DELETE_RETRY_S = 0.02  # doubles up to interval_s


class BackendUpdater(HaproxyUpdater):
    """Keeps one HAProxy backend in sync with the instances of a directory."""

    def __init__(self, socket_path: str, backend: str, *, slots: str = DEFAULT_SLOTS, **options: Any) -> None:
        """`slots` is the `server-template` prefix. See HaproxyUpdater for the other arguments."""
        super().__init__(socket_path, **options)
        self._backend = backend
        self._slots = slots
        self._unusable_slots: set[str] = set()  # slots that did not accept an address
        self._settled_state: dict[str, Server] | None = None  # HAProxy's state once it has converged
        # Commands that update() has sent.
        self._early_commands: tuple[Sequence[str], Connection] | None = None
        self._early_at: float | None = None  # when update() sent those commands
        self._delete_retry_s = DELETE_RETRY_S
        if "h2" not in self._server_options:
            reason = "a backend in HTTP mode uses HTTP/2 only if --server-options includes `proto h2`"
            self.warnings.limitations = {**self.warnings.limitations, Setting.HTTP2: reason}

    @property
    def is_settled(self) -> bool:
        """Whether HAProxy is in the desired state, except for servers that cannot be deleted yet."""
        return self._settled_state is not None

    def update(self, directory: Directory, changed: Set[str]) -> None:
        self._send_early(directory)
        self._delete_retry_s = DELETE_RETRY_S
        super().update(directory, changed)

    def _send_early(self, directory: Directory) -> None:
        """Sends the commands that follow from the last known state. Querying the state first would take as long as the
        rest of the update, and run() may have to wait for other tasks. If the known state was outdated, the next
        comparison corrects the result.

        This is skipped for a backend with slots, because only a fresh query shows whether a slot is free.
        """
        known_state = self._settled_state
        if known_state is None or any(server.is_slot for server in known_state.values()):
            return
        commands = self._plan(self._backend, known_state, targets(directory.instances))[:COMMANDS_PER_WRITE]
        if commands:
            with contextlib.suppress(ProxyError):  # run() will get the same error
                haproxy = Connection(self._socket_path)
                haproxy.send(commands)
                self._early_commands, self._settled_state = (commands, haproxy), None
                self._early_at = asyncio.get_running_loop().time()

    async def run(self) -> None:
        try:
            await super().run()
        finally:
            if self._early_commands is not None:
                _, haproxy = self._early_commands
                haproxy.close()

    async def converge(self, directory: Directory) -> float:
        if self._notice_restart():
            self._unusable_slots.clear()
        self._settled_state = None
        early_at, self._early_at = self._early_at, None
        if self._early_commands is not None:
            (commands, haproxy), self._early_commands = self._early_commands, None
            with haproxy:
                await self.wait(ANSWER_DELAY_S)
                self.changed.clear()
                # The commands were planned from an older state, so rejections are expected.
                self._check_answers(commands, await haproxy.receive(len(commands)), warns=False)
        with Connection(self._socket_path) as haproxy:
            if await self._compare(haproxy, directory, early_at):
                return self.interval_s
        pause_s, self._delete_retry_s = self._delete_retry_s, 2 * self._delete_retry_s
        # Back off, because open connections may block a deletion for a long time.
        return min(self.interval_s, pause_s)

    async def _compare(self, haproxy: Connection, directory: Directory, early_at: float | None) -> bool:
        """Repeatedly queries HAProxy's state and sends the commands planned from it. Returns whether no more are
        needed. `early_at` is when the early commands were sent, if any."""
        desired = targets(directory.instances)
        attempts: Counter[str] = Counter()
        for _ in range(MAX_PLANS):
            current = await self._query_state(haproxy)
            commands = self._plan(self._backend, current, desired, self._unusable_slots)
            if not commands:
                self.reset_warnings()
                self._settled_state = current
                self.settled(early_at)
                return True
            early_at = None  # the early commands were not sufficient
            attempts.update(slot for command in commands if (slot := slot_given_address(command)))
            # HAProxy accepted the address, but the slot still has another one.
            self._unusable_slots |= {slot for slot, count in attempts.items() if count > MAX_ADDRESS_ATTEMPTS}
            answers = await haproxy.ask(commands)
            if rejected_commands := self._check_answers(commands, answers):
                self._unusable_slots.update(
                    slot for command in rejected_commands if (slot := slot_given_address(command))
                )
            else:
                self.reset_warnings()
            is_in_use = any(IN_USE in answer for answer in answers)
            if is_in_use and all(command.startswith(("del ", "shutdown ")) for command in commands):
                self._settled_state = current
                self.settled()
                break
        return False

    async def _query_state(self, haproxy: Connection) -> dict[str, Server]:
        """Returns the servers that kvctl manages, by name. Raises ProxyError."""
        backend = self._backend
        state, connections = await haproxy.ask(
            [f"show servers state {backend}", f"show servers conn {backend}"]
        )
        try:
            servers = parse_state(state, self._slots)
            has_slots = any(server.is_slot for server in servers.values())
            used = parse_used_connections(connections) if has_slots else {}
        except UnreadableState as error:
            raise ProxyError(f"backend {backend}: HAProxy says: {error}") from None
        return {name: replace(server, used_connections=used.get(name, 0)) for name, server in servers.items()}
