"""Copies the keys under a prefix, and later changes to them, to another cluster, for `kvctl make-mirror`.

Each revision of the source becomes one transaction at the destination, unless it exceeds the destination's limits. Puts
and deletes are idempotent, so a transaction whose outcome is unknown is sent again.
"""

import asyncio
from collections.abc import Callable, Iterable
from itertools import groupby
from typing import NoReturn

from kvstore.client import Client
from kvstore.client.errors import ClientError, Compacted, LeaseNotFound, may_pass
from kvstore.client.requests import prefix_end
from kvstore.migration.live_auth import check_protection
from kvstore.migration.migration_stores import (
    RETRY_PAUSE_S,
    Change,
    MigrationFailed,
    MigrationStore,
    are_one_cluster,
    chunked,
)

EXPIRED = "the copies have expired at the destination"


class CopyAgain(Exception):
    """All keys must be copied again under a new lease. Stale copies are deleted when the old lease expires."""


class Mirror:
    """Copies keys and their changes. run() continues until it is canceled."""

    def __init__(
        self,
        source: Client,
        target: Client,
        prefix: bytes,
        dest_prefix: bytes,
        *,
        max_txn_ops: int,
        next_revision: int,
        ttl_s: int,
        warn: Callable[[str], object],
        skips: Callable[[bytes], bool] = lambda key: False,
        report_skipped: Callable[[], object] = lambda: None,
        allows_open_target: bool = False,
    ) -> None:
        """`dest_prefix` replaces `prefix` at the destination. `ttl_s` is the TTL of the copies' lease, or 0 for
        none. A key is not copied if `skips` is true for its name at the source or at the destination.
        `report_skipped` is called after each group of keys has been passed to `skips`. `allows_open_target` permits
        copying a protected source to a destination that anyone can read."""
        self.count = 0  # the number of copied operations
        # The first revision that is not copied yet. It is 0 during the first copy, which cannot be resumed.
        self.next_revision = next_revision
        self._source = source
        self._target = target
        self._prefix = prefix
        self._dest_prefix = dest_prefix
        self._max_txn_ops = max_txn_ops
        self._ttl_s = ttl_s
        self._warn = warn
        self._skips = skips
        self._report_skipped = report_skipped
        self._allows_open_target = allows_open_target
        self._lease_id = 0

    async def run(self) -> None:
        """Runs the mirror until it is canceled. Raises ClientError and MigrationFailed."""
        # This check also fails early if the destination is wrong.
        source, target = MigrationStore(self._source), MigrationStore(self._target)
        is_same_cluster = await are_one_cluster(source, target)
        if is_same_cluster and self._dest_prefix.startswith(self._prefix):
            raise MigrationFailed(
                "source and destination are the same cluster, so each copy would be copied again: give a --dest-prefix "
                "that does not begin with --prefix"
            )
        if not is_same_cluster and not self._allows_open_target:
            await check_protection(
                source, target, "pass --dest-user root, or pass --dest-open if these keys are public"
            )
        if not self._ttl_s:
            await self._follow_forever()
        while True:
            self._lease_id, self.next_revision = (await self._target.lease_grant(self._ttl_s)).id, 0
            tasks = [asyncio.create_task(self._renew()), asyncio.create_task(self._follow_forever())]
            try:
                finished_tasks, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                for task in finished_tasks:
                    task.result()
            except CopyAgain as reason:
                self._warn(f"{reason}; copying all keys again")
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)

    async def _renew(self) -> None:
        """Keeps the lease alive. Raises CopyAgain if it has expired."""
        while True:
            await asyncio.sleep(self._ttl_s / 3)
            try:
                await self._target.lease_keep_alive_once(self._lease_id)
            except LeaseNotFound:
                raise CopyAgain(EXPIRED) from None
            except ClientError as error:
                if not may_pass(error):
                    raise

    async def _follow_forever(self) -> NoReturn:
        """Follows the source indefinitely, and resumes after an outage."""
        warned_at = -1  # the revision of the last warning, so that each outage is reported once
        while True:
            try:
                await self._follow()
            except ClientError as error:
                if self._ttl_s and isinstance(error, Compacted):
                    raise CopyAgain("the source no longer has the next change") from None
                # Only transient errors are retried. Without a TTL, an interrupted first copy is not repeated,
                # because copies of keys that were deleted in the meantime would remain forever.
                if not may_pass(error) or not (self._ttl_s or self.next_revision):
                    raise
                if warned_at != self.next_revision:
                    self._warn(f"the source does not respond ({error.message}); trying again")
                    warned_at = self.next_revision
                await asyncio.sleep(RETRY_PAUSE_S)

    async def _follow(self) -> None:
        first, end = self._prefix or b"\0", prefix_end(self._prefix)
        if not self.next_revision:
            revision = (await self._source.get(first)).revision
            async for page in MigrationStore(self._source).pages(revision, first, end):
                await self._write((kv.key, kv.value) for kv in page)
            self.next_revision = revision + 1
        async with self._source.watch(first, range_end=end, start_revision=self.next_revision) as watch:
            async for batch in watch:
                for revision, events in groupby(batch.events, lambda event: event.kv.mod_revision):
                    changes = [
                        (event.kv.key, None if event.type == "DELETE" else event.kv.value) for event in events
                    ]
                    await self._write(changes)
                    self.next_revision = revision + 1
                self.next_revision = batch.revision + 1

    async def _write(self, source_pairs: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Copies keys of the source with their values. The value None deletes the copy."""
        changes = []
        for key, value in source_pairs:
            dest_key = self._dest_prefix + key[len(self._prefix) :]
            if not self._skips(key) and not self._skips(dest_key):
                changes.append(Change(dest_key, value, self._lease_id))
        self._report_skipped()
        for chunk in chunked(changes, self._max_txn_ops):
            has_warned = False
            while True:
                try:
                    await MigrationStore(self._target).write_atomically(chunk)
                    break
                except LeaseNotFound:
                    raise CopyAgain(EXPIRED) from None
                except ClientError as error:
                    # After the first successful write, every transient error is retried. Before it, an error
                    # is retried only if another endpoint could serve the request, so that a bad setup fails
                    # early.
                    if not (may_pass(error) if self.count else error.elsewhere):
                        raise MigrationFailed(f"destination: {error}") from None
                    if not has_warned:
                        self._warn(f"the destination does not respond ({error.message}); trying again")
                        has_warned = True
                await asyncio.sleep(RETRY_PAUSE_S)
            self.count += len(chunk)
