"""Keeps the source's leases alive on the target, until their owners have switched to the target.

A lease that has ended on the source is kept on the target until the migration has copied the deletion of its keys. If
the lease expired on the target, the keys would be deleted at a different time, and in a revision that the source does
not have.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable

from kvstore.client.errors import ClientError, LeaseNotFound
from kvstore.migration.migration_stores import MigrationStore, for_each_concurrently

POLL_S = 0.5
SHORT_TTL_S = 10
MAX_TTL_S = 9_000_000_000  # etcd's maximum TTL


class KeptLeases:
    """Grants, renews and revokes the target's copies of the source's leases.

    `followed` is the source revision up to which the target has every change, or 0 until the first copy is complete.
    `is_lost` means that a lease has expired on the target only, which deleted its keys there.
    """

    def __init__(self, source: MigrationStore, target: MigrationStore) -> None:
        self.followed = 0
        self.is_lost = False
        self._source = source
        self._target = target
        self._ttls_s: dict[int, int] = {}  # by ID, for the leases on the target
        self._renew_at: dict[int, float] = {}
        # Maps each lease that has ended on the source to a source revision by which its keys were deleted.
        self._ended_by_revision: dict[int, int] = {}
        self._copying = asyncio.Lock()

    def __contains__(self, lease_id: int) -> bool:
        return lease_id in self._ttls_s

    @contextlib.asynccontextmanager
    async def renewed(self) -> AsyncIterator[None]:
        """Renews the target's leases while the block runs, including those that the target already has."""
        await for_each_concurrently(self._adopt, await self._target.lease_ids())
        async with _repeated(self._renew_due):
            yield

    @contextlib.asynccontextmanager
    async def copied(self) -> AsyncIterator[None]:
        """Mirrors the source's lease grants and revocations to the target while the block runs."""
        await self.copy()
        async with _repeated(self.copy):
            yield

    async def copy(self) -> set[int]:
        """Grants and revokes leases on the target to match the source, and returns the source's lease IDs."""
        async with self._copying:
            on_source = await self._source.lease_ids()
            for lease_id in on_source & self._ended_by_revision.keys():
                del self._ended_by_revision[lease_id]  # granted again
            if ended := self._ttls_s.keys() - on_source - self._ended_by_revision.keys():
                self._ended_by_revision.update(dict.fromkeys(ended, (await self._source.header()).revision))
            for lease_id in [
                ended_id
                for ended_id, revision in self._ended_by_revision.items()
                if revision <= self.followed
            ]:
                # etcd can lose a lease without deleting its keys. Revoking the copy of such a
                # lease would delete keys that the source still has.
                if not await self._target.has_keys(lease_id):
                    del self._ended_by_revision[lease_id]
                    self._ttls_s.pop(lease_id, None)
                    await self._target.revoke(lease_id)
            await for_each_concurrently(self.grant, on_source - self._ttls_s.keys())
            return on_source

    async def grant(self, lease_id: int) -> None:
        """Grants a lease on the target, even if it has ended on the source: its keys are still copied, and are deleted
        when the migration reaches their deletion."""
        ttl_s = await self._source.granted_ttl(lease_id)
        if not ttl_s:
            self._ended_by_revision[lease_id] = (await self._source.header()).revision
        await self._target.grant(lease_id, ttl_s or MAX_TTL_S)
        self._track(lease_id, ttl_s or MAX_TTL_S)

    async def _adopt(self, lease_id: int) -> None:
        """Starts to renew a lease that the target already has."""
        if ttl_s := await self._target.granted_ttl(lease_id):
            self._track(lease_id, ttl_s)

    def _track(self, lease_id: int, ttl_s: int) -> None:
        self._ttls_s[lease_id], self._renew_at[lease_id] = ttl_s, 0.0

    async def renew(self) -> None:
        """Renews all leases now."""
        await for_each_concurrently(self._renew, [*self._ttls_s])

    async def renew_short(self) -> None:
        """Renews the leases with a short TTL, whose owners may need most of that time to switch to the target."""
        await for_each_concurrently(
            self._renew, [lease_id for lease_id, ttl_s in self._ttls_s.items() if ttl_s < SHORT_TTL_S]
        )

    async def _renew_due(self) -> None:
        now = asyncio.get_running_loop().time()
        await for_each_concurrently(
            self._renew, [lease_id for lease_id in self._ttls_s if self._renew_at[lease_id] <= now]
        )

    async def _renew(self, lease_id: int) -> None:
        now = asyncio.get_running_loop().time()
        try:
            await self._target.client.lease_keep_alive_once(lease_id)
        except LeaseNotFound:
            if self._ttls_s.pop(lease_id, None) is not None:  # else copy() revoked it on purpose
                self.is_lost = True
        else:
            self._renew_at[lease_id] = now + self._ttls_s.get(lease_id, 0) / 3


@contextlib.asynccontextmanager
async def _repeated(work: Callable[[], Awaitable[object]]) -> AsyncIterator[None]:
    """Runs `work` repeatedly while the block runs, with a pause of POLL_S between runs."""

    async def repeat() -> None:
        while True:
            with contextlib.suppress(ClientError):  # tried again soon
                await work()
            await asyncio.sleep(POLL_S)

    task = asyncio.create_task(repeat())
    try:
        yield
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task
