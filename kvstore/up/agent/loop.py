"""The agent's reconcile loop.

Invariants: each round starts from the files and the store, so the agent can be killed at any time. No failure ends the
loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import random
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

from kvstore.hosts.records import Refused
from kvstore.shared.system import sd_notify
from kvstore.up import layout
from kvstore.up.agent import findings
from kvstore.up.agent.changes import stamp, until_tick_s
from kvstore.up.agent.follower import Follower, ManagedFollower
from kvstore.up.agent.health import FOLLOW, Health
from kvstore.up.agent.idle import Idle
from kvstore.up.agent.presence import Presence
from kvstore.up.agent.view import following_client
from kvstore.up.decisions import MEMBER
from kvstore.up.files import HostFiles
from kvstore.up.kinds import ANNOUNCER_USER, Host, Managed, identify
from kvstore.up.managed import address
from kvstore.up.managed.state import HostState
from kvstore.up.status import part_of, query

ROUND_S = 1.5
"""The mean seconds between the rounds of a host that is unmanaged, unhealthy or has work left. A new member needs
longer to start, so every host hears of it in time."""
INSPECTION_S = 4.5
"""The seconds between two searches for findings on an idle plain host."""

log = logging.getLogger(__name__)


class Agent:
    """The agent of the host whose directory is `path`."""

    def __init__(self, path: Path, *, has_own_process: bool) -> None:
        self._files, self._has_own_process = HostFiles(path), has_own_process
        self._health, self._presence = Health(), Presence()
        self._has_followed = False
        self._inspected_at = 0.0
        # The supervisor changes its lock file as soon as a part, the archive or a member's link fails.
        self._stamped_paths = [
            path / name for name in (layout.LOCK, layout.STATE, layout.ENDPOINTS, layout.SETTINGS)
        ]

    async def run(self) -> None:
        """Runs until it is canceled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._send_heartbeats())
            while True:
                with self._health.attempt(FOLLOW):
                    await self._run_in_role()
                    continue
                await asyncio.sleep(ROUND_S)

    async def _send_heartbeats(self) -> None:
        while True:
            self._notify()
            await asyncio.sleep(until_tick_s())

    def _notify(self) -> None:
        lines = [f"X_FINDINGS={json.dumps(self._health.findings)}"]
        if self._has_own_process:
            lines += ["WATCHDOG=1", "READY=1"] if self._has_followed else ["WATCHDOG=1"]
        if self._has_followed or self._health.problem:
            lines.append(f"X_AGENT={self._health.problem}")
        with contextlib.suppress(OSError):
            sd_notify.send("\n".join(lines).encode(errors="replace"))

    async def _run_in_role(self) -> None:
        """Runs rounds until the host's ID or member changes."""
        files = self._files
        first, host = files.state(), identify(files.path)
        certs = Path(host.identity(ANNOUNCER_USER))
        follower = Follower(files, certs)
        if isinstance(host, Managed):
            follower = ManagedFollower(files, certs, self._health, self._presence)
        async with contextlib.AsyncExitStack() as stack:
            client = await stack.enter_async_context(following_client(files, certs))
            idle = Idle(client, first.id, self._presence)
            stack.push_async_callback(idle.stop)
            if first.member:
                from kvstore.up.agent.member_duties import MemberDuties

                duties = asyncio.create_task(MemberDuties(files, first, self._health).run())
                stack.push_async_callback(asyncio.wait, [duties])
                stack.callback(duties.cancel)
            while ((state := files.state()).id, state.member_id) == (first.id, first.member_id):
                stamps = self._stamps()
                supervisor = await self._ask_supervisor()
                self._inspect(host, supervisor)
                with self._health.attempt(FOLLOW):
                    await follower.follow(client, state, supervisor)
                    self._has_followed = True
                with self._health.attempt("join the cluster"):
                    if await self._clear_away_member(host):
                        await self._join(host)
                self._notify()
                view = follower.settled_view
                if view and supervisor.get("status") == "ready" and not self._health.has_failures:
                    with self._health.attempt(FOLLOW):
                        probe = partial(follower.probe_if_due, client, state)
                        await idle.wait(view, self._change_detector(host, state, supervisor, stamps, probe))
                else:
                    await idle.stop()
                    await asyncio.sleep(ROUND_S * random.uniform(0.8, 1.2))

    def _stamps(self) -> list[object]:
        return list(map(stamp, self._stamped_paths))

    def _inspect(self, host: Host, supervisor: dict[str, Any]) -> None:
        member = part_of(supervisor, MEMBER)
        self._health.find("backup", findings.backup_problem(member))
        self._health.find("links", member.get("details", {}).get("link_problem", ""))
        self._health.find("CA", findings.ca_problem(host))
        self._inspected_at = time.monotonic()

    def _change_detector(
        self,
        host: Host,
        state: HostState,
        supervisor: dict[str, Any],
        stamps: list[object],
        probe: Callable[[], Awaitable[None]],
    ) -> Callable[[], Awaitable[bool]]:
        """Returns a function that tells whether the host's files, parts or findings have changed since its round."""
        reported, had_address = self._health.findings, not address.is_foreign(state.address)

        async def has_changed() -> bool:
            if stamps != self._stamps() or self._health.has_failures:
                return True
            await probe()
            if time.monotonic() - self._inspected_at >= (ROUND_S if state.member else INSPECTION_S):
                self._inspect(host, supervisor)
                if had_address and address.is_foreign(state.address):
                    return True
            return reported != self._health.findings

        return has_changed

    async def _ask_supervisor(self) -> dict[str, Any]:
        """Returns the supervisor's report, or {} if it does not respond."""
        with contextlib.suppress(OSError):
            return await asyncio.to_thread(query, str(self._files.path))
        return {}

    async def _clear_away_member(self, host: Host) -> bool:
        """Sets the data of a former member aside. Returns False while that member is still running."""
        files = self._files
        if isinstance(host, Managed) and not files.state().member and files.has_member_data:
            if part_of(await asyncio.to_thread(query, str(files.path)), MEMBER):
                return False
            log.warning("moved the former member's data to %s", files.set_member_data_aside())
        return True

    async def _join(self, host: Host) -> None:
        """Repeats a join that has failed at the host's start."""
        if pending := layout.read_object(self._files.path, layout.PENDING_JOIN):
            from kvstore.up.managed import join

            try:
                state = await join.attempt(self._files, join.Join(**pending))
                log.info("joined the cluster as %s", state.name)
            except Refused as error:
                if not isinstance(host, Managed) or self._health.is_failing(FOLLOW):
                    raise
                log.warning("ignoring the join token: %s", error)
                self._files.remove(layout.PENDING_JOIN)
