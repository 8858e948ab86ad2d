"""What the agent does only on a member host: it runs the registrar, and gives the member the archive settings.

Invariant: new settings restart one member at a time, and only while the cluster can spare it. A member
that cannot start with new settings gets its previous ones back.
"""

import asyncio
import logging
import time
from functools import partial
from typing import Any

from kvstore.client import Client
from kvstore.hosts import quorum, store, users
from kvstore.hosts.records import STATUSES, WITHOUT_STATUSES, Unavailable
from kvstore.hosts.registrar import Registrar
from kvstore.shared.path_checks import exists
from kvstore.up import layout, status
from kvstore.up.agent.health import Health
from kvstore.up.agent.jobs import RECONCILE_S, Changes, Job, run_job, until_tick_s
from kvstore.up.agent.member_news import publishing
from kvstore.up.agent.view import following_client
from kvstore.up.decisions import MEMBER
from kvstore.up.files import HostFiles
from kvstore.up.managed import settings
from kvstore.up.managed.state import HostState
lazy from kvstore.hosts import vault

RESTART_S = 60.0
"""The most seconds for which a restarting member keeps the others waiting."""
ALERT_S = 5.0
"""The seconds for which a registrar looks for revocations after an event. A removal revokes with its next request."""
_ENROLL = "enroll other hosts"

log = logging.getLogger(__name__)


async def member_part(files: HostFiles) -> dict[str, Any]:
    """Returns the supervisor's report on the member, or {} if it runs none. Raises OSError."""
    return status.part_of(await asyncio.to_thread(status.query, str(files.path)), MEMBER)


def _upkeep(client: Client, registrar: Registrar) -> Job:
    async def run() -> int:
        await registrar.upkeep()
        return registrar.revision

    async def poll(changes: Changes) -> bool:
        if changes.is_pending or time.time() >= registrar.idle_until_s:
            return True
        is_alert = time.monotonic() < changes.changed_at + ALERT_S
        return is_alert and await users.revoked(client) != registrar.revoked

    # Status keys change far too often in a large fleet. On a full store, a removal deletes one as its only event.
    name = "maintain the host records"
    return Job(name=name, keys=WITHOUT_STATUSES, alerts=[STATUSES], period_s=RECONCILE_S, poll=poll, run=run)


class MemberDuties:
    """Works with the host's administrator identity until run() is canceled."""

    def __init__(self, files: HostFiles, state: HostState, health: Health) -> None:
        self._files, self._host_id, self._member_id, self._health = files, state.id, state.member_id, health
        # The settings with which the member has exited, and the reason.
        self._failed: tuple[dict[str, str], str] | None = None

    async def run(self) -> None:
        try:
            while True:
                with self._health.attempt(_ENROLL):
                    await self._serve()
                await asyncio.sleep(until_tick_s())
        finally:
            self._health.clear(_ENROLL)

    async def _serve(self) -> None:
        files = self._files
        async with following_client(files, files.identity("admin")) as client:
            registrar = Registrar(
                client,
                files.secret(),
                self._host_id,
                files.path / layout.RECORDS_COPY,
                may_follow=lambda cluster: not files.state().objection(cluster),
            )
            async with registrar.serving(str(files.path / layout.REGISTRAR)), asyncio.TaskGroup() as group:
                self._health.clear(_ENROLL)
                publisher = publishing(client, files, self._host_id)
                for job in (_upkeep(client, registrar), self._archiving(client), publisher):
                    group.create_task(self._run_job(job, client))

    async def _run_job(self, job: Job, client: Client) -> None:
        try:
            await run_job(job, client, self._health)
        finally:
            self._health.clear(job.name)  # A host without a member no longer has this job.

    def _archiving(self, client: Client) -> Job:
        async def poll(_: Changes) -> bool:
            return not exists(self._files.path / layout.ARCHIVE_SEEN)

        name, run = "apply the archive settings", partial(self._follow_archive, client)
        return Job(name=name, keys=[store.ARCHIVE_KEY], period_s=RECONCILE_S, poll=poll, run=run)

    async def _follow_archive(self, client: Client) -> int:
        files = self._files
        # Comparing the encrypted value saves importing `cryptography` while nothing changes.
        kvs = (result := await client.get(store.ARCHIVE_KEY)).kvs
        if (sealed := kvs[0].value.hex() if kvs else settings.NONE) == files.read(layout.ARCHIVE_SEEN):
            return result.revision
        (fleet := await store.load(client)).managed()  # Deleting all keys must not turn the archive off.
        archive = {}
        if store.ARCHIVE_KEY in fleet.values:
            archive = vault.archive(fleet, files.secret())
        if self._failed and self._failed[0] == archive:
            raise Unavailable(
                f"the member {self._failed[1]}; change the settings, or fix this host and restart it"
            )
        if archive == (previous := layout.read_object(files.path, layout.ARCHIVE)):
            files.write(layout.ARCHIVE_SEEN, sealed)
            return result.revision
        async with client.lock(quorum.RESTART_LOCK, ttl_s=RESTART_S):
            if was_ready := (await member_part(files)).get("state") == "ready":
                await quorum.require_spare(client, [self._member_id], is_removal=False)
            log.info("the archive settings have changed; restarting the member")
            if (problem := await self._restart_with(archive)) and was_ready:
                self._failed = archive, problem
                await self._restart_with(previous, accepts_exit=False)
        return result.revision

    async def _restart_with(self, archive: dict[str, str], *, accepts_exit: bool = True) -> str:
        """Returns "" once the member is ready again, or the reason for its exit. Raises TimeoutError and OSError."""
        before = await member_part(self._files)
        settings.save_archive(self._files, archive)
        async with asyncio.timeout(RESTART_S):
            while part := await member_part(self._files):
                if part["restarts"] != before.get("restarts") and part["state"] == "ready":
                    break
                if accepts_exit and part.get("has_failed"):
                    return str(part["problem"])
                await asyncio.sleep(0.2)
        return ""
