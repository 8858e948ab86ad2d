"""The requests of a live migration to its source and its target: pages of keys, writes and leases."""

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass
from itertools import batched
from typing import Any

from kvstore.client import Client
from kvstore.client.errors import (
    ClientError,
    Compacted,
    LeaseExists,
    LeaseNotFound,
    RequestTooLarge,
    Unimplemented,
    may_pass,
)
from kvstore.client.rpc.methods import (
    CUTOVER,
    LEASE_GRANT,
    LEASE_REVOKE,
    LEASE_TIME_TO_LIVE,
    RANGE,
    RANGE_STREAM,
    TXN,
)
from kvstore.client.rpc.paging import PAGE_BYTES, PageSize, read_pages
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.mvccpb_pb2 import KeyValue

RETRY_PAUSE_S = 0.25  # between two attempts at a store that has failed
MAX_PAGE_KEYS = 20_000
MAX_TXN_OPS = 128  # etcd's default limit
MAX_TXN_BYTES = 5 << 18  # a little below etcd's 1.5 MiB; a single larger pair is sent alone
CONCURRENT_REQUESTS = 8
IN_FLIGHT_REVISIONS_MAX = 64
PROBE_TTL_S = 60
PROBE_LOOKUPS, PROBE_PAUSE_S = 50, 0.1
REQUEST_OVERHEAD_BYTES = 1024
"""A server counts its own header, which includes the user's name, toward the size of a request."""


class MigrationFailed(Exception):
    """The migration cannot continue. The message is one line for the user."""


class TooLarge(MigrationFailed):
    """The target rejected a write because of its size."""


@dataclass(frozen=True)
class Change:
    """A key and its new value."""

    key: bytes
    value: bytes | None  # None: delete the key
    lease: int = 0

    @property
    def size(self) -> int:
        return len(self.key) + len(self.value or b"") + 32

    def op(self) -> pb.RequestOp:
        if self.value is None:
            return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=self.key))
        return pb.RequestOp(request_put=pb.PutRequest(key=self.key, value=self.value, lease=self.lease))


Revision = tuple[int, Sequence[Change]]
"""A revision of the source: (its number, its changes)."""


@dataclass
class MigrationStore:
    """The source or target cluster of a migration. Its methods raise ClientError.

    Writes use caller.read(), which also retries requests with an unknown outcome. These writes are safe to repeat.
    """

    client: Client

    async def header(self) -> pb.ResponseHeader:
        """Returns the header of a linearizable read, which has the current revision and the cluster ID."""
        return (await self.client.caller.read(RANGE, pb.RangeRequest(key=b"\0", count_only=True))).header

    async def count(self) -> int:
        """Returns the current number of keys."""
        return (await self.client.get("", prefix=True, count_only=True)).count

    async def pages(
        self, revision: int, start: bytes = b"\0", end: bytes = b"\0"
    ) -> AsyncIterator[Sequence[KeyValue]]:
        """Yields the pairs of a range at a revision, in key order, a few megabytes at a time. Raises Compacted."""
        request = pb.RangeRequest(key=start, range_end=end, revision=revision)
        last_failed_key = b""
        while True:
            try:
                async for page in self._streamed(request):
                    yield page
                    request.key = page[-1].key + b"\0"
                return
            except Unimplemented:  # before etcd 3.7
                break
            except ClientError as error:
                if not may_pass(error) or last_failed_key == request.key:
                    raise
                last_failed_key = request.key

        async def read(start: bytes, limit: int) -> pb.RangeResponse:
            request.key, request.limit = start, limit
            return await self.client.caller.read(RANGE, request)

        async for response in read_pages(read, request.key, PageSize(MAX_PAGE_KEYS)):
            yield response.kvs

    async def _streamed(self, request: pb.RangeRequest) -> AsyncIterator[Sequence[KeyValue]]:
        """Yields pages from RangeStream, which is preferred to Range. Range counts all remaining keys for each page,
        which takes seconds if there are millions of keys."""
        caller = self.client.caller
        endpoint = await caller.take(caller.order())
        await caller.connect(endpoint, caller.settings.dial_timeout_s)
        stream = caller.open_server_stream(endpoint, RANGE_STREAM, request)
        try:
            while (chunk := await stream.next(caller.settings.timeout_s)) is not None:
                if chunk.range_response.kvs:
                    yield chunk.range_response.kvs
        finally:
            stream.cancel()

    async def pairs(self, revision: int, start: bytes = b"\0", end: bytes = b"\0") -> AsyncIterator[KeyValue]:
        async for page in self.pages(revision, start, end):
            for kv in page:
                yield kv

    async def write(self, changes: Sequence[Change]) -> None:
        """Writes changes of different keys, in concurrent transactions."""
        await for_each_concurrently(self.write_atomically, chunked(changes))

    async def follow(self, revisions: Sequence[Sequence[Change]]) -> None:
        """Writes the changes of several revisions in order. A revision is split only if it exceeds the limits of one
        transaction."""
        for batch in packed(revisions):
            await self.write_atomically(batch)

    async def write_revision(self, revision: int, changes: Sequence[Change], after: bytes = b"") -> int:
        """Writes the changes in one transaction, which takes effect only once even if it is retried. `after`
        is a key written by a put in the preceding revision; its mod_revision shows whether that revision has
        arrived. Returns the revision that the changes have in this cluster, or 0 if the preceding revision is
        missing."""
        key = witness_key(changes)
        request = pb.TxnRequest(success=[change.op() for change in changes])
        request.compare.add(result=pb.Compare.LESS, target=pb.Compare.MOD, key=key, mod_revision=revision)
        if after:
            request.compare.add(target=pb.Compare.MOD, key=after, mod_revision=revision - 1)
        read_if_written = pb.RangeRequest(key=key, keys_only=True, min_mod_revision=revision)
        request.failure.add(request_range=read_if_written)
        response = await self._txn(request, changes)
        if not response.succeeded:
            return revision if response.responses[0].response_range.kvs else 0
        # Deleted keys leave no mod_revision to compare, so a retried deletion succeeds again but deletes
        # nothing.
        is_repeated = all(
            op_response.HasField("response_delete_range") and not op_response.response_delete_range.deleted
            for op_response in response.responses
        )
        return min(response.header.revision, revision) if is_repeated else response.header.revision

    async def write_atomically(self, changes: Sequence[Change]) -> None:
        """Writes the changes in one transaction."""
        request = pb.TxnRequest(success=[change.op() for change in changes])
        await self._txn(request, changes)

    async def _txn(self, request: pb.TxnRequest, changes: Sequence[Change]) -> pb.TxnResponse:
        """Sends a transaction with these changes. Raises TooLarge."""
        try:
            return await self.client.caller.read(TXN, request)
        except RequestTooLarge as error:
            largest = max(changes, key=lambda change: change.size)
            what = f"the key {repr(largest.key)[1:]} with a value of {len(largest.value or b''):,} bytes"
            if len(changes) > 1:
                what = f"a transaction of {len(changes)} keys, the largest of which is {what}"
            limit = request.ByteSize() + REQUEST_OVERHEAD_BYTES
            remedy = f"Start the target with --max-request-bytes={limit} or more"
            if error.message.startswith("CLIENT:"):
                remedy = f"Run kvctl with --max-request-bytes={limit} or more"
            raise TooLarge(f"cannot write {what}: {error.message}. {remedy}") from None

    async def lease_ids(self) -> set[int]:
        return set(await self.client.leases())

    async def granted_ttl(self, lease_id: int) -> int:
        """Returns the TTL in seconds that the lease was granted with, or 0 if the lease does not exist."""
        lease = await self.client.lease_time_to_live(lease_id)
        return lease.granted_ttl_s if lease.ttl_s >= 0 else 0

    async def has_keys(self, lease_id: int) -> bool:
        return bool((await self.client.lease_time_to_live(lease_id, keys=True)).keys)

    async def grant(self, lease_id: int, ttl_s: int) -> None:
        """Grants a lease with this ID, unless the lease already exists."""
        try:
            await self.client.caller.read(LEASE_GRANT, pb.LeaseGrantRequest(ID=lease_id, TTL=ttl_s))
        except LeaseExists:
            return

    async def clusters(self, lease_id: int) -> set[tuple[int, bool]]:
        """Identifies the cluster behind each endpoint that responds, as (cluster ID, whether it has the lease
        `lease_id`). The cluster ID alone does not distinguish clusters: it is derived from the peer URLs and
        token, so all clusters started with the defaults have the same ID."""
        caller, request = self.client.caller, pb.LeaseTimeToLiveRequest(ID=lease_id)
        responses = await asyncio.gather(
            *(caller.at(endpoint, LEASE_TIME_TO_LIVE, request) for endpoint in caller.choice.endpoints),
            return_exceptions=True,
        )
        return {
            (response.header.cluster_id, response.TTL > 0)
            for response in responses
            if not isinstance(response, BaseException)
        }

    @contextlib.asynccontextmanager
    async def probe_lease(self) -> AsyncIterator[int]:
        """Yields the ID of a lease that only this cluster has. A lease without keys creates no revision."""
        lease_id = secrets.randbits(62) + 1
        await self.grant(lease_id, PROBE_TTL_S)
        try:
            # The leader serves lookups, and an etcd leader may apply the grant later than the member that acknowledged
            # the grant.
            for _ in range(PROBE_LOOKUPS):
                if await self.granted_ttl(lease_id):
                    break
                await asyncio.sleep(PROBE_PAUSE_S)
            yield lease_id
        finally:
            await self.revoke(lease_id)

    async def set_read_only(self, read_only: bool) -> None:
        """Makes a kvstore cluster reject all writes, or accept them again."""
        request = pb.AlarmRequest(action=pb.AlarmRequest.DEACTIVATE, alarm=pb.AlarmType.READONLY)
        if read_only:
            request.action, request.memberID = pb.AlarmRequest.ACTIVATE, (await self.header()).member_id
        await self.client.caller.read(CUTOVER, request)

    async def forward_clients(self) -> None:
        """Makes the members forward all clients to the successor, the cluster that replaces this one. If an
        earlier attempt has succeeded, this request is forwarded too. If the successor is etcd, it responds
        with Unimplemented, which therefore means success."""
        member_id = (await self.header()).member_id
        request = pb.AlarmRequest(action="ACTIVATE", memberID=member_id, alarm="CUTOVER")
        with contextlib.suppress(Unimplemented):
            await self.client.caller.read(CUTOVER, request)

    async def is_etcd(self) -> bool:
        """Returns whether the cluster is etcd, which would crash on an alarm type that it does not recognize."""
        try:
            await self.client.quotas()
        except Unimplemented:
            return True
        return False

    async def revoke(self, lease_id: int) -> None:
        try:
            await self.client.caller.read(LEASE_REVOKE, pb.LeaseRevokeRequest(ID=lease_id))
        except LeaseNotFound:
            return


async def are_one_cluster(source: MigrationStore, target: MigrationStore) -> bool:
    """Returns whether source and target are the same cluster. Raises MigrationFailed if the endpoints of one side
    belong to several clusters."""
    async with target.probe_lease() as lease_id:
        sides = await gathered([side.clusters(lease_id) for side in (source, target)])
    for side, clusters in zip((source, target), sides, strict=True):
        if len(clusters) > 1:
            names = ", ".join(endpoint.name for endpoint in side.client.caller.choice.endpoints)
            raise MigrationFailed(
                f"{names} belong to {len(clusters)} clusters: specify the endpoints of only one"
            )
    return sides[0] == sides[1]


async def snapshot_revision(source: MigrationStore, target: MigrationStore) -> int:
    """If the target was restored from a snapshot of the source and kept the revision numbers, returns the revision of
    that snapshot. Otherwise returns 0."""
    revision = (await target.header()).revision
    if not await target.count() or revision > (await source.header()).revision:
        return 0
    try:
        async for source_kv, target_kv in paired_keys(source, revision, target, revision):
            if source_kv != target_kv:
                return 0
    except Compacted:
        return 0
    return revision


async def paired_keys(
    source: MigrationStore,
    revision: int,
    target: MigrationStore,
    target_revision: int,
    start: bytes = b"\0",
) -> AsyncIterator[tuple[KeyValue | None, KeyValue | None]]:
    """Yields the key-value pairs of both clusters, starting at the key `start`. The source is read at `revision`, and
    the target at `target_revision`.

    etcd counts all remaining keys of a range for each page, which takes minutes if there are millions of keys. Each
    request to etcd is therefore limited to the range that one page of the other cluster covers."""
    is_paged_by_source = not await source.is_etcd()
    first, second = (source, revision), (target, target_revision)
    (paging_store, paging_revision), (other, other_revision) = (
        (first, second) if is_paged_by_source else (second, first)
    )

    async def iterate(page: Sequence[KeyValue]) -> AsyncIterator[KeyValue]:
        for kv in page:
            yield kv

    async for page in paging_store.pages(paging_revision, start):
        if page:
            end = page[-1].key + b"\0"
            async for paged_kv, other_kv in merged(iterate(page), other.pairs(other_revision, start, end)):
                yield (paged_kv, other_kv) if is_paged_by_source else (other_kv, paged_kv)
            start = end
    async for kv in other.pairs(other_revision, start):
        yield (None, kv) if is_paged_by_source else (kv, None)


async def merged(
    one: AsyncIterator[KeyValue], other: AsyncIterator[KeyValue]
) -> AsyncIterator[tuple[KeyValue | None, KeyValue | None]]:
    """Joins two iterators in key order. Yields a tuple for each key, with None for a side that lacks the key."""
    left, right = await anext(one, None), await anext(other, None)
    while left is not None or right is not None:
        if right is None or (left is not None and left.key < right.key):
            yield left, None
            left = await anext(one, None)
        elif left is None or right.key < left.key:
            yield None, right
            right = await anext(other, None)
        else:
            yield left, right
            left, right = await anext(one, None), await anext(other, None)


def witness_key(changes: Sequence[Change]) -> bytes:
    """Returns the *witness* of a revision: a key whose mod_revision shows whether the changes were applied. A
    key that is put is preferred, because a deleted key has no mod_revision."""
    return next((change.key for change in changes if change.value is not None), changes[0].key)


def first_in_flight(
    revisions: Sequence[Revision], max_revisions: int = IN_FLIGHT_REVISIONS_MAX
) -> Sequence[Revision]:
    """Returns the first revisions that can be in flight together. A revision that only deletes keys ends the group,
    because the absence of a key does not show whether that revision has been applied."""
    size = 0
    for number, (_, changes) in enumerate(revisions, 1):
        size += sum(change.size for change in changes)
        only_deletes = all(change.value is None for change in changes)
        if only_deletes or number == max_revisions or size >= PAGE_BYTES:
            return revisions[:number]
    return revisions


def packed(revisions: Sequence[Sequence[Change]]) -> list[list[Change]]:
    """Groups whole revisions into as few transactions as possible. No key appears twice in a transaction, because etcd
    does not allow that."""
    batches: list[list[Change]] = []
    size, keys = 0, set[bytes]()
    for changes in revisions:
        revision_size = sum(change.size for change in changes)
        fits = (
            batches
            and len(batches[-1]) + len(changes) <= MAX_TXN_OPS
            and size + revision_size <= MAX_TXN_BYTES
        )
        if fits and keys.isdisjoint(change.key for change in changes):
            batches[-1] += changes
        else:
            batches += chunked(changes)
            size, keys = 0, set()
        size += revision_size
        keys.update(change.key for change in changes)
    return batches


def chunked(changes: Sequence[Change], max_ops: int = MAX_TXN_OPS) -> list[list[Change]]:
    """Splits changes at the limits of one transaction."""
    chunks: list[list[Change]] = []
    size = 0
    for change in changes:
        if not chunks or len(chunks[-1]) == max_ops or size + change.size > MAX_TXN_BYTES:
            chunks.append([])
            size = 0
        chunks[-1].append(change)
        size += change.size
    return chunks


async def for_each_concurrently[Item](
    request: Callable[[Item], Coroutine[Any, Any, Any]], items: Iterable[Item]
) -> None:
    """Calls `request` for each item, with at most CONCURRENT_REQUESTS running concurrently."""
    for group in batched(items, CONCURRENT_REQUESTS, strict=False):
        await gathered(list(map(request, group)))


async def gathered[Item](work: Sequence[Coroutine[Any, Any, Item]]) -> list[Item]:
    """Works like asyncio.gather(), but cancels the remaining tasks after the first error and waits for them."""
    tasks = [asyncio.ensure_future(coroutine) for coroutine in work]
    try:
        return list(await asyncio.gather(*tasks))
    except BaseException:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        raise
