"""The agent's reconcile loop.

Invariants: each round starts from the files and the store, so the agent can be killed at any time. The status key
confirms only what is on disk. No failure ends the loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import time
from dataclasses import replace
from pathlib import Path

from kvstore.client import Client, ClientError
from kvstore.client.tls import from_directory
from kvstore.hosts.records import MEMBER, HostStatus, Refused, Unavailable
from kvstore.shared.system import sd_notify
from kvstore.up import layout, unit_identities
from kvstore.up.agent import view as views
from kvstore.up.agent.health import Health
from kvstore.up.agent.presence import Presence
from kvstore.up.agent.view import View
from kvstore.up.decisions import HEARTBEAT_S
from kvstore.up.managed import settings
from kvstore.up.managed.files import HostFiles
from kvstore.up.managed.state import HostState
from kvstore.up.status import query
from kvstore.version import VERSION

ROUND_S = 1.5
"""The mean seconds between rounds. A new member needs longer to start, so every host hears of it in time."""
SEARCH_S, MEMBER_SEARCH_S = 60.0, 10.0
"""The seconds between two searches for a recovered cluster while the present one works. Members that a recovery has
left behind can form their old quorum again, and must stop soon."""
_FOLLOW, _JOIN = "follow the cluster", "join the cluster"

log = logging.getLogger(__name__)


class Agent:
    """The agent of the host whose directory is `path`."""

    def __init__(self, path: Path, *, has_own_process: bool) -> None:
        self._files, self._has_own_process = HostFiles(path), has_own_process
        self._health, self._presence = Health(), Presence()
        self._has_followed = False
        self._newcomers: list[str] = []  # the likely client URLs of members that do not vote yet
        self._search_due_at = 0.0

    async def run(self) -> None:
        """Runs until it is canceled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._send_heartbeats())
            while True:
                with self._health.attempt(_FOLLOW):
                    await self._run_in_role(self._state())
                    continue
                await asyncio.sleep(ROUND_S)

    def _state(self) -> HostState:
        return self._files.state() or HostState("")

    def _certs(self, state: HostState) -> Path:
        return (
            self._files.identity("host")
            if state.is_enrolled
            else self._files.path / "certs/clients/announcer"
        )

    async def _send_heartbeats(self) -> None:
        while True:
            self._notify()
            await asyncio.sleep(HEARTBEAT_S)

    def _notify(self) -> None:
        lines = ["WATCHDOG=1", *["READY=1"] * self._has_followed] if self._has_own_process else []
        if self._has_followed or self._health.problem:
            lines.append(f"X_AGENT={self._health.problem}")
        with contextlib.suppress(OSError):
            sd_notify.send("\n".join(lines).encode(errors="replace"))

    async def _run_in_role(self, first: HostState) -> None:
        """Runs rounds until the host's ID or member changes."""
        async with contextlib.AsyncExitStack() as stack:
            client = await stack.enter_async_context(views.following_client(self._files, self._certs(first)))
            if first.member:
                from kvstore.up.agent.member_duties import MemberDuties

                duties = asyncio.create_task(MemberDuties(self._files, first.id, self._health).run())
                stack.push_async_callback(asyncio.wait, [duties])
                stack.callback(duties.cancel)
            while ((state := self._state()).id, state.member_id) == (first.id, first.member_id):
                with self._health.attempt(_FOLLOW):
                    await self._round(client, state)
                    self._has_followed = True
                with self._health.attempt(_JOIN):
                    if await self._clear_away_member():
                        await self._join()
                self._notify()
                await asyncio.sleep(ROUND_S * random.uniform(0.8, 1.2))

    async def _round(self, client: Client, state: HostState) -> None:
        files, view = self._files, await self._view(client, state)
        if state != self._state():  # `kvctl host adopt` has written newer files meanwhile.
            return
        if endpoints := view.endpoints(state):
            self._note_newcomers(view, endpoints[0].rpartition(":")[2])
            if endpoints != files.endpoints():
                log.info("the members are at %s", ", ".join(endpoints))
                files.write_endpoints(endpoints)
        if (cluster := view.fleet.cluster) is None:
            return
        if state.member and not view.has_member_of(state):
            log.warning("this host's member no longer belongs to the cluster; the host continues without one")
            state = replace(state, member={}, member_id=0)
        files.write_state(state := replace(state, generation=cluster.generation))
        files.write_trusted(cluster.bundle)
        settings.save(files, view.fleet.settings)
        with self._health.attempt("renew the certificates"):
            if _needs_enrollment(state, view) and not self._presence.has_twin:
                state = await self._renew(state)
        unit_identities.publish(files.path)
        self._health.clear(_FOLLOW)
        with self._health.attempt("report the host's status"):
            status = HostStatus(
                VERSION, cluster.fingerprints, state.issuer, self._health.problem, self._health.is_rejected
            )
            await self._presence.report(client, state.id, await self._with_parts(status))
            if self._presence.has_twin:
                raise Unavailable(
                    "another host runs with a copy of this host's directory; empty the copy, and join it with a token"
                )

    async def _with_parts(self, status: HostStatus) -> HostStatus:
        """Adds what the supervisor knows about the parts to a status."""
        with contextlib.suppress(OSError):
            for part in (await asyncio.to_thread(query, str(self._files.path)))["parts"]:
                if part["name"] == MEMBER and part["state"] != "ready":
                    status = replace(status, is_member_down=True)
                if part["problem"] and not status.problem:
                    status = replace(status, problem=f"{part['name']}: {part['problem']}")
        return status

    async def _view(self, client: Client, state: HostState) -> View:
        endpoints, certs = self._files.endpoints(), self._certs(state)
        try:
            view = await views.read(client, state)
        except (ClientError, Unavailable):
            known = filter(None, [*endpoints, *self._newcomers, *state.seeds, state.client_url])
            if found := await views.search(known, certs, state):
                return found
            raise
        if state.is_enrolled and time.monotonic() >= self._search_due_at:
            self._search_due_at = time.monotonic() + (MEMBER_SEARCH_S if state.member else SEARCH_S)
            found = await views.search(
                {*state.seeds, *endpoints} - {client.caller.choice.pinned.name}, certs, state
            )
            if found and found.generation > view.generation:
                return found
        return view

    def _note_newcomers(self, view: View, client_port: str) -> None:
        """Remembers the learners, which may have replaced all voters by the next round."""
        self._newcomers = [
            url
            for member in view.members
            if member.is_learner or not member.client_urls
            for url in member.client_urls or [f"{member.peer_urls[0].rpartition(':')[0]}:{client_port}"]
        ]

    async def _renew(self, state: HostState) -> HostState:
        from kvstore.hosts import joining
        from kvstore.up.managed import enrollment

        files = self._files
        applicant = enrollment.prepare(files, name=state.name, address=state.address, is_member=True)
        applicant = replace(applicant, has_member_data=bool(state.member) and files.has_member_data)
        reply = await joining.renew(from_directory(files.identity("host")), files.endpoints(), applicant)
        # Syncing many files must not delay the announcer's lease renewals.
        state = await asyncio.to_thread(enrollment.install, files, reply, applicant)
        log.info("renewed this host's certificates")
        return state

    async def _clear_away_member(self) -> bool:
        """Sets the data of a former member aside. Returns False while that member is still running."""
        state = self._state()
        if state.is_enrolled and not state.member and self._files.has_member_data:
            from kvstore.up.agent.member_duties import member_part

            if await member_part(self._files):
                return False
            log.warning("moved the former member's data to %s", self._files.set_member_data_aside())
        return True

    async def _join(self) -> None:
        """Repeats a join that has failed at the host's start."""
        if pending := layout.read_object(self._files.path, layout.PENDING_JOIN):
            from kvstore.up.managed import join

            try:
                log.info(
                    "joined the cluster as %s", (await join.attempt(self._files, join.Join(**pending))).name
                )
            except Refused as error:
                if not self._state().is_enrolled or self._health.is_failing(_FOLLOW):
                    raise
                log.warning("ignoring the join token: %s", error)
                self._files.remove(layout.PENDING_JOIN)


def _needs_enrollment(state: HostState, view: View) -> bool:
    record = view.fleet.hosts.get(state.id)
    return (
        record is None
        or (record.address, record.role) != (state.address, state.role)
        or (state.role == MEMBER and not state.member)
        or state.issuer != view.fleet.managed().signer
        or 0 < state.renew_at <= time.time()
    )
