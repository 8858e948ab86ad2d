"""One round of the agent: reads the cluster, and makes the host's files equal to what it says.

Invariants: the status key confirms only what is on disk, and nothing is stored unless a member has just responded.
"""

import asyncio
import logging
import math
import time
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

from kvstore.client import Client, ClientError
from kvstore.client.tls import from_directory
from kvstore.hosts.probe import clock_problem
from kvstore.hosts.records import MEMBER, Fleet, HostStatus, Unavailable
from kvstore.shared.certs_layout import MEMBER_DNS_NAME
from kvstore.shared.srv_records import secure
from kvstore.up import unit_identities
from kvstore.up.agent import view as views
from kvstore.up.agent.health import FOLLOW, Health
from kvstore.up.agent.presence import Presence
from kvstore.up.agent.view import View
from kvstore.up.files import HostFiles
from kvstore.up.managed import address, former_member, generation, known_members, settings
from kvstore.up.managed.state import HostState
from kvstore.up.status import part_of
from kvstore.up.unmanaged.unit_users import UnitUsers
from kvstore.version import VERSION
lazy from kvstore.hosts import joining
lazy from kvstore.up.managed import enrollment

MEMBER_PROBE_S, FAILING_PROBE_S, PROBE_S = 10.0, 60.0, 600.0
"""The seconds between two comparisons with the members' generations and clocks: on a member host, on a plain host with
a problem, and on a healthy one. Members that a recovery has left behind can form their old quorum again, and must stop
soon. Plain hosts are many, and each of their probes needs a TLS handshake with every member."""
CLOCK_STEP_S = 1.0
"""A host whose clock has been set by more than this many seconds probes immediately."""

log = logging.getLogger(__name__)


class Follower:
    """Keeps the host's endpoints equal to the voters' client URLs, and provides the units' identities. An unmanaged
    host follows nothing else."""

    def __init__(self, files: HostFiles, certs: Path) -> None:
        self._files, self._certs = files, certs
        self._newcomers: list[str] = []  # the likely client URLs of members that do not vote yet
        self._unit_users = UnitUsers(files)

    async def follow(self, client: Client, state: HostState, supervisor: dict[str, Any]) -> View | None:
        """Runs one round, given the supervisor's report or {}. Returns the view if only a change needs another round.
        Raises ClientError, HostsError and OSError."""
        view = await self._view(client, state)
        with self._files.locked():
            # `kvctl host adopt` may have moved the member since the round began.
            if state == self._files.state():
                self._save_endpoints(view, state)
        if unit_identities.unit_directory():
            await self._unit_users.provide()
            unit_identities.publish(self._files.path)
        return None

    async def probe_if_due(self, client: Client, state: HostState) -> None:
        """Makes the comparisons with the members that fall between two rounds. Raises like follow()."""

    async def _read(self, client: Client, state: HostState) -> View:
        return View(await client.members(), Fleet(), client.caller.choice.pinned.name)

    def _dialed(self, urls: Iterable[str]) -> list[str]:
        return list(urls)

    async def _view(self, client: Client, state: HostState) -> View:
        """Reads from the present endpoints, or else from all addresses at which the host has ever heard of a member."""
        try:
            return await self._read(client, state)
        except ClientError, Unavailable:
            known = known_members.client_urls(self._files, state).union(self._newcomers)
            if found := await views.search(
                self._dialed(known), self._certs, lambda each: self._read(each, state)
            ):
                return found
            raise

    def _save_endpoints(self, view: View, state: HostState) -> None:
        endpoints = view.endpoints(state)
        if not endpoints:
            return
        # The learners may have replaced all voters by the next round.
        client_port = endpoints[0].rpartition(":")[2]
        self._newcomers = [
            url
            for member in view.members
            if member.is_learner or not member.client_urls
            for url in member.client_urls or [f"{member.peer_urls[0].rpartition(':')[0]}:{client_port}"]
        ]
        if endpoints != self._files.endpoints():
            log.info("the members are at %s", ", ".join(endpoints))
            self._files.write_endpoints(endpoints)


class ManagedFollower(Follower):
    """Also follows the cluster's generation, CAs and settings, renews the certificates, and reports the status."""

    def __init__(self, files: HostFiles, certs: Path, health: Health, presence: Presence) -> None:
        super().__init__(files, certs)
        self._health, self._presence = health, presence
        self._probed_at, self._probed_at_unix_s = -math.inf, 0.0

    async def follow(self, client: Client, state: HostState, supervisor: dict[str, Any]) -> View | None:
        files, is_probe_due = self._files, self._is_probe_due(state)
        if is_probe_due:
            await self._probe_members(state)
        view = await self._view(client, state)
        if is_probe_due:  # A host that cannot follow its cluster probes in every round.
            self._probed_at, self._probed_at_unix_s = time.monotonic(), time.time()
        if state != files.state():  # `kvctl host adopt` has written newer files meanwhile.
            return None
        cluster = view.fleet.managed()
        self._save_endpoints(view, state)
        had_member = bool(state.member)
        if state.member and not view.has_member_of(state):
            log.warning("this host's member no longer belongs to the cluster; the host continues without one")
            state = replace(state, member={}, member_id=0)
        may_move = not state.member and supervisor.get("flags", {}).get("address") == ""
        if may_move and address.is_foreign(state.address):
            state = replace(state, address=address.detect([view.endpoint]) or state.address)
        state = replace(state, generation=cluster.generation)
        files.write_state(state)
        files.write_trusted(cluster.bundle)
        settings.save(files, view.fleet.settings)
        with self._health.attempt("renew the certificates"):
            if _needs_enrollment(state, view) and not self._presence.has_twin:
                state = await self._renew(state)
        is_plain = not had_member and state.role != MEMBER and not _needs_enrollment(state, view)
        if is_plain:
            with self._health.attempt("delete the former member's secrets"):
                if former_member.delete_secrets(files):
                    log.info(
                        "deleted cluster.secret and the archive's settings, which only member hosts need"
                    )
        unit_identities.publish(files.path)
        self._health.clear(FOLLOW)
        with self._health.attempt("report the host's status"):
            status = self._status(state, view, supervisor)
            is_healthy = not self._health.has_failures
            self._presence.observe(view.status)
            try:
                await self._presence.report(state.id, status)
            except ClientError:
                if not self._presence.has_twin:  # A twin also interrupts the announcement.
                    raise
            if self._presence.has_twin:
                raise Unavailable(
                    "another host runs with a copy of this host's directory; empty the copy, and join it with a token"
                )
            has_role = bool(state.member) or (is_plain and not files.has_member_data)
            is_own_view = view.endpoint == client.caller.choice.pinned.name
            if is_healthy and has_role and is_own_view and not _needs_enrollment(state, view):
                return view
        return None

    async def probe_if_due(self, client: Client, state: HostState) -> None:
        if self._is_probe_due(state):
            # Only member hosts keep their connections, because they are few and probe often.
            await self._probe_members(state, client if state.member else None)
            self._probed_at, self._probed_at_unix_s = time.monotonic(), time.time()

    def _is_probe_due(self, state: HostState) -> bool:
        has_problem = self._health.has_failures or self._health.findings
        period_s = MEMBER_PROBE_S if state.member else FAILING_PROBE_S if has_problem else PROBE_S
        elapsed_s = time.monotonic() - self._probed_at
        return elapsed_s >= period_s or abs(time.time() - self._probed_at_unix_s - elapsed_s) > CLOCK_STEP_S

    async def _read(self, client: Client, state: HostState) -> View:
        return await views.read_managed(client, state)

    def _dialed(self, urls: Iterable[str]) -> list[str]:
        # A seed can be a DNS name that is in no member's certificate.
        return secure(list(urls), MEMBER_DNS_NAME)

    async def _probe_members(self, state: HostState, client: Client | None = None) -> None:
        """Compares the clock and the generation with the members'. Raises Unavailable after a recovery, because this
        round's state and endpoints are then out of date."""
        members = await generation.ask_members(self._files, state, client)
        self._health.find("clock", clock_problem(members))
        if news := generation.follow_latest(self._files, members):
            log.warning("%s", news)
            raise Unavailable(news)

    def _status(self, state: HostState, view: View, supervisor: dict[str, Any]) -> HostStatus:
        parts = supervisor.get("parts", ())
        problems = [
            self._health.problem,
            *(f"{part['name']}: {part['problem']}" for part in parts if part["problem"]),
        ]
        first_problem = next(filter(None, problems), "")
        return HostStatus(
            version=VERSION,
            trusted=view.fleet.managed().fingerprints,
            issuer=state.issuer,
            problem="; ".join(filter(None, [first_problem, *self._health.findings])),
            is_rejected=self._health.is_rejected,
            is_member_down=bool(state.member and parts)
            and part_of(supervisor, MEMBER).get("state") != "ready",
        )

    async def _renew(self, state: HostState) -> HostState:
        files = self._files
        applicant = enrollment.prepare(files, name=state.name, address=state.address, is_member=True)
        applicant = replace(applicant, has_member_data=bool(state.member) and files.has_member_data)
        reply = await joining.renew(from_directory(self._certs), files.endpoints(), applicant)
        # Syncing many files must not delay the announcer's lease renewals.
        state = await asyncio.to_thread(enrollment.install, files, reply, applicant)
        log.info("renewed this host's certificates")
        return state


def _needs_enrollment(state: HostState, view: View) -> bool:
    record = view.fleet.hosts.get(state.id)
    return (
        record is None
        or (record.address, record.role) != (state.address, state.role)
        or (state.role == MEMBER and not state.member)
        or state.issuer != view.fleet.managed().signer
    )
