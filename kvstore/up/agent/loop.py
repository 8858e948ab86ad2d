"""The agent's reconcile loop.

Invariants: each round starts from the files and the store, so the agent can be killed at any time. No failure ends the
loop.
"""

import asyncio
import contextlib
import json
import logging
import random
import time
from pathlib import Path
from typing import Any

from kvstore.client import Client
from kvstore.hosts.records import Refused, Unavailable
from kvstore.shared.part_details import MemberDetails
from kvstore.shared.system import sd_notify
from kvstore.up import layout
from kvstore.up.agent import findings
from kvstore.up.agent.follower import Follower, ManagedFollower
from kvstore.up.agent.health import FOLLOW, Health
from kvstore.up.agent.jobs import LARGE_FLEET_FACTOR, RECONCILE_S, Changes, Job, run_job, until_tick_s
from kvstore.up.agent.member_news import Subscriber
from kvstore.up.agent.presence import Presence
from kvstore.up.agent.view import View, followed_keys, following_client
from kvstore.up.decisions import MEMBER
from kvstore.up.files import HostFiles
from kvstore.up.kinds import ANNOUNCER_USER, Host, Managed, identify
from kvstore.up.managed import address
from kvstore.up.managed.state import HostState
from kvstore.up.snapshots.schedule import Schedule
from kvstore.up.status import part_of, query
lazy from kvstore.up.agent.member_duties import MemberDuties
lazy from kvstore.up.managed import join

ROUND_S = 1.5
"""The mean seconds between the rounds of a host that is unmanaged, unhealthy or has work left. A new member needs
longer to start, so every host hears of it in time."""
INSPECTION_S = 4.5
"""The seconds between two searches for findings on an idle plain host."""
TIMEOUT_S = 2.0
"""The most seconds for the requests of one tick, which delay the search for other members."""

log = logging.getLogger(__name__)


class Agent:
    """The agent of the host whose directory is `path`."""

    def __init__(self, path: Path, *, has_own_process: bool) -> None:
        self.files, self._has_own_process = HostFiles(path), has_own_process
        self.health = Health()
        self.has_followed = False
        self._snapshots = Schedule(self.files)

    async def run(self) -> None:
        """Runs until it is canceled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._send_heartbeats())
            group.create_task(self._snapshots.run())
            while True:
                with self.health.attempt(FOLLOW):
                    await self._run_in_role()
                    continue
                await asyncio.sleep(ROUND_S)

    async def _send_heartbeats(self) -> None:
        while True:
            self.notify()
            await asyncio.sleep(until_tick_s())

    def notify(self) -> None:
        lines = [
            f"X_FINDINGS={json.dumps(self.health.findings)}",
            f"X_SNAPSHOTS={self._snapshots.details.encode()}",
        ]
        if self._has_own_process:
            lines += ["WATCHDOG=1", "READY=1"] if self.has_followed else ["WATCHDOG=1"]
        if self.has_followed or self.health.problem:
            lines.append(f"X_AGENT={self.health.problem}")
        with contextlib.suppress(OSError):
            sd_notify.send("\n".join(lines).encode(errors="replace"))

    async def _run_in_role(self) -> None:
        """Runs rounds until the host's ID or member changes."""
        files = self.files
        first, host = files.state(), identify(files.path)
        certs = Path(host.identity(ANNOUNCER_USER))
        async with contextlib.AsyncExitStack() as stack:
            client = await stack.enter_async_context(following_client(files, certs))
            follower, presence = Follower(files, certs), Presence(client)
            stack.push_async_callback(presence.suspend)
            if isinstance(host, Managed):
                follower = ManagedFollower(files, certs, self.health, presence)
            if first.member:
                duties = asyncio.create_task(MemberDuties(files, first, self.health).run())
                stack.push_async_callback(asyncio.wait, [duties])
                stack.callback(duties.cancel)
            rounds = _Rounds(self, client, host, first, follower, presence)
            stack.push_async_callback(rounds.members.stop)
            await run_job(rounds.job(), client, self.health, rounds.has_same_role)


class _Rounds:
    """The rounds of a host in one role. Between rounds, a healthy managed host only renews its lease."""

    _view: View  # what the last round has read; set before the first poll

    def __init__(
        self,
        agent: Agent,
        client: Client,
        host: Host,
        state: HostState,
        follower: Follower,
        presence: Presence,
    ) -> None:
        self._presence = presence
        self._agent, self._files, self._health = agent, agent.files, agent.health
        self._client, self._host, self._state, self._follower = client, host, state, follower
        self._wake = asyncio.Event()
        self.members = Subscriber(client, self._wake)
        self._supervisor: dict[str, Any] = {}
        self._reported: list[str] = []
        self._followed_at, self._inspected_at, self._had_address = 0.0, 0.0, False

    def job(self) -> Job:
        # The supervisor changes its lock file as soon as a part, the archive or a member's link fails.
        names = layout.LOCK, layout.STATE, layout.ENDPOINTS, layout.SETTINGS
        return Job(
            name=FOLLOW,
            keys=followed_keys(self._state.id),
            files=[self._files.path / name for name in names],
            period_s=LARGE_FLEET_FACTOR * RECONCILE_S,
            poll=self._poll,
            run=self._run,
            retry_s=lambda: ROUND_S * random.uniform(0.8, 1.2),
            wake=self._wake,
        )

    def has_same_role(self) -> bool:
        """Reads the state for the next round, and returns whether the host still has the same ID and member."""
        before, self._state = self._state, self._files.state()
        return (before.id, before.member_id) == (self._state.id, self._state.member_id)

    async def _run(self) -> int | None:
        view, self._supervisor = None, {}
        with contextlib.suppress(OSError):  # The supervisor does not respond.
            self._supervisor = await asyncio.to_thread(query, str(self._files.path))
        self._inspect()
        with self._health.attempt(FOLLOW):
            view = await self._follower.follow(self._client, self._state, self._supervisor)
            self._agent.has_followed, self._followed_at = True, time.monotonic()
        if self._health.is_failing(FOLLOW):  # The stored status is no longer true.
            await self._presence.suspend()
        with self._health.attempt("join the cluster"):
            if await self._clear_away_member():
                await self._join()
        self._agent.notify()
        if not view or self._supervisor.get("status") != "ready" or self._health.has_failures:
            await self.members.stop()
            return None
        self._view, self._reported = view, self._health.findings
        self._had_address = not address.is_foreign(self._state.address)
        return view.fleet.revision

    async def _poll(self, changes: Changes) -> bool:
        client, is_interrupted = self._client, not changes.is_watching()
        if not is_interrupted and await self._has_host_changed():
            return True
        try:
            async with asyncio.timeout(TIMEOUT_S):
                if is_interrupted:
                    # A member ends its watches seconds after a loss of quorum, and a round takes 7 s more to fail.
                    await client.members()
                    return True
                # In a large fleet, a round on every host would slow the cluster further.
                if self._presence.is_response_late and not self._presence.is_fleet_large:
                    raise TimeoutError
                is_current = await self.members.is_current(self._view.members)
                return not (is_current and self._presence.is_renewing) or self._is_read_due()
        except TimeoutError:
            raise Unavailable(f"{self._view.endpoint} has stopped responding") from None

    def _is_read_due(self) -> bool:
        may_wait = self._presence.is_fleet_large and not self._state.member
        return not may_wait and time.monotonic() >= self._followed_at + RECONCILE_S

    async def _has_host_changed(self) -> bool:
        """Returns whether the host has a failure or other findings than it has reported, or has lost its address."""
        if self._health.has_failures:
            return True
        await self._follower.probe_if_due(self._client, self._state)
        if time.monotonic() - self._inspected_at >= (ROUND_S if self._state.member else INSPECTION_S):
            self._inspect()
            if self._had_address and address.is_foreign(self._state.address):
                return True
        return self._reported != self._health.findings

    def _inspect(self) -> None:
        member = part_of(self._supervisor, MEMBER)
        self._health.find("backup", findings.backup_problem(member))
        self._health.find("links", MemberDetails.from_json(member.get("details", {})).link_problem)
        self._health.find("CA", findings.ca_problem(self._host))
        self._inspected_at = time.monotonic()

    async def _clear_away_member(self) -> bool:
        """Sets the data of a former member aside. Returns False while that member is still running."""
        files = self._files
        if isinstance(self._host, Managed) and not files.state().member and files.has_member_data:
            if part_of(await asyncio.to_thread(query, str(files.path)), MEMBER):
                return False
            log.warning("moved the former member's data to %s", files.set_member_data_aside())
        return True

    async def _join(self) -> None:
        """Repeats a join that has failed at the host's start."""
        if pending := layout.read_object(self._files.path, layout.PENDING_JOIN):
            try:
                state = await join.attempt(self._files, join.Join(**pending))
                log.info("joined the cluster as %s", state.name)
            except Refused as error:
                if not isinstance(self._host, Managed) or self._health.is_failing(FOLLOW):
                    raise
                log.warning("ignoring the join token: %s", error)
                self._files.remove(layout.PENDING_JOIN)
