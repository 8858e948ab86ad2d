"""What the agent does only on a member host: it runs the registrar, and gives the member the archive settings.

Invariant: new settings restart one member at a time, and only while the cluster can spare it. A member
that cannot start with new settings gets its previous ones back.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Any

from kvstore.client import Client
from kvstore.hosts import quorum, store, users
from kvstore.hosts.records import MEMBER_LISTS, ROOT, Unavailable
from kvstore.hosts.registrar import Registrar
from kvstore.up import layout, status
from kvstore.up.agent.changes import RECONCILE_S, Changes, stamp, until_tick_s
from kvstore.up.agent.health import Health
from kvstore.up.agent.member_news import Publisher
from kvstore.up.agent.view import following_client
from kvstore.up.decisions import MEMBER
from kvstore.up.files import HostFiles
from kvstore.up.managed import settings
from kvstore.up.managed.state import HostState

RESTART_S = 60.0
"""The most seconds for which a restarting member keeps the others waiting."""
ALERT_S = 5.0
"""The seconds for which a registrar looks for revocations after an event. A removal revokes with its next request."""
_JOBS = _ENROLL, _UPKEEP, _ARCHIVE, _PUBLISH = (
    "enroll other hosts",
    "maintain the host records",
    "apply the archive settings",
    "publish the member list",
)

log = logging.getLogger(__name__)


async def member_part(files: HostFiles) -> dict[str, Any]:
    """Returns the supervisor's report on the member, or {} if it runs none. Raises OSError."""
    return status.part_of(await asyncio.to_thread(status.query, str(files.path)), MEMBER)


class MemberDuties:
    """Works with the host's administrator identity until run() is canceled."""

    def __init__(self, files: HostFiles, state: HostState, health: Health) -> None:
        self._files, self._host_id, self._member_id, self._health = files, state.id, state.member_id, health
        # The settings with which the member has exited, and the reason.
        self._failed: tuple[dict[str, str], str] | None = None

    async def run(self) -> None:
        try:
            await self._repeat(_ENROLL, self._serve)
        finally:
            for job in _JOBS:
                self._health.clear(job)

    async def _repeat(self, job: str, action: Callable[[], Awaitable[object]]) -> None:
        while True:
            with self._health.attempt(job):
                await action()
            await asyncio.sleep(until_tick_s())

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
                group.create_task(self._keep_records(client, registrar))
                group.create_task(self._keep_archive(client))
                group.create_task(self._keep_member_list(client))

    async def _on_change(
        self,
        job: str,
        changes: Changes,
        action: Callable[[], Awaitable[int]],
        is_due: Callable[[], Awaitable[bool]],
    ) -> None:
        """Runs `action` after a change or a failure, and when it is due. It returns the revision that it has read."""
        reconcile_at = 0.0

        async def step() -> None:
            nonlocal reconcile_at
            try:
                if await is_due() or changes.is_pending or time.monotonic() >= reconcile_at:
                    await changes.watch_after(await action())
                    reconcile_at = time.monotonic() + RECONCILE_S
            except Exception:
                await changes.stop()
                raise

        try:
            await self._repeat(job, step)
        finally:
            await changes.stop()

    async def _keep_records(self, client: Client, registrar: Registrar) -> None:
        changes = Changes(client, [ROOT])

        async def upkeep() -> int:
            await registrar.upkeep()
            return registrar.revision

        async def is_due() -> bool:
            if changes.is_pending or time.time() >= registrar.idle_until_s:
                return True
            is_alert = time.monotonic() < changes.changed_at + ALERT_S
            return is_alert and await users.revoked(client) != registrar.revoked

        await self._on_change(_UPKEEP, changes, upkeep, is_due)

    async def _keep_archive(self, client: Client) -> None:
        seen_path = self._files.path / layout.ARCHIVE_SEEN

        async def is_due() -> bool:
            return not seen_path.exists()

        changes = Changes(client, [store.ARCHIVE_KEY])
        await self._on_change(_ARCHIVE, changes, lambda: self._follow_archive(client), is_due)

    async def _keep_member_list(self, client: Client) -> None:
        publisher, saved_path = Publisher(client, self._host_id), self._files.path / layout.LAST_MEMBERS
        published: object = None

        async def publish() -> int:
            nonlocal published
            published = stamp(saved_path)
            return await publisher.publish()

        async def is_due() -> bool:
            # The member saves each new list, but only while it works.
            return (
                not await publisher.renew()
                or stamp(saved_path) != published
                or self._files.read(layout.LOCK) != "ready\n"
            )

        await self._on_change(_PUBLISH, Changes(client, [MEMBER_LISTS + self._host_id]), publish, is_due)

    async def _follow_archive(self, client: Client) -> int:
        files = self._files
        # Comparing the encrypted value saves importing `cryptography` while nothing changes.
        kvs = (result := await client.get(store.ARCHIVE_KEY)).kvs
        if (sealed := kvs[0].value.hex() if kvs else settings.NONE) == files.read(layout.ARCHIVE_SEEN):
            return result.revision
        (fleet := await store.load(client)).managed()  # Deleting all keys must not turn the archive off.
        archive = {}
        if store.ARCHIVE_KEY in fleet.values:
            from kvstore.hosts import vault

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
