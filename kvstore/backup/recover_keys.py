"""Compares keys in a state that was replayed from an archive with a running cluster, and plans their recovery.

After a plan's changes have been written to the cluster, every selected key has its archived value and lease. The
exceptions are the keys that the plan lists as `expired`, `denied`, `extra` or `leased`, and the keys whose writes are
reported as rejected. Keys that the caller skips do not count as selected. No other key is written.
"""

from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial

from kvstore import client as aio
from kvstore.backup.guarded_writes import Change, Leases, denied_keys, throttled
from kvstore.client.requests import key_range as request_range
from kvstore.client.rpc.paging import PageSize, read_pages
from kvstore.member.state.encoding.key_ranges import key_range
from kvstore.member.state.machine import StateMachine
from kvstore.member.state.mvcc.read_view import ReadView

PAGE_KEYS = 256
"""The most keys per read from the cluster, and the number of keys between progress reports."""


@dataclass(frozen=True)
class Selection:
    """The keys to recover, and how to treat those that cannot simply be written back."""

    key: bytes
    prefix: bool = False
    delete_extra: bool = False
    """Whether to delete keys without a lease that did not exist in the archived state."""
    make_permanent: bool = False
    """Whether to recover keys whose lease has expired as keys without a lease."""


@dataclass
class Plan:
    """The result of a comparison. All lists are sorted by key."""

    changes: list[Change] = field(default_factory=list)
    archived: int = 0
    """The number of selected keys in the archived state."""
    expired: list[bytes] = field(default_factory=list)
    """Keys that differ, but are skipped because their archived lease has expired."""
    extra: list[bytes] = field(default_factory=list)
    """Keys that are kept although they did not exist in the archived state."""
    leased: list[bytes] = field(default_factory=list)
    """Keys that are kept despite `delete_extra`, because they belong to a running client through a lease."""
    denied: list[bytes] = field(default_factory=list)
    """Keys that differ, but are skipped because the user may not attach them to their archived lease."""


async def check_access(client: aio.Client, selection: Selection, *, write: bool) -> None:
    """Raises ClientError unless the cluster has a quorum and the user may read, and optionally write, the keys."""
    key, prefix = selection.key, selection.prefix
    await throttled(lambda: client.get(key, prefix=prefix, limit=1, keys_only=True))
    if write:
        # The server authorizes both branches of a transaction. No version is negative, so the comparison fails and
        # nothing is deleted.
        false_comparison = aio.Compare.version(key or b"\0") < 0
        await throttled(lambda: client.txn([false_comparison], success=[aio.Op.delete(key, prefix=prefix)]))


def archived_pairs(machine: StateMachine, key: bytes, *, prefix: bool) -> Iterator[aio.KeyValue]:
    """Yields the selected keys of a replayed state in key order."""
    with ReadView(machine.keyspace, machine.revision) as view:
        for page in view.pages(*key_range(*request_range(key, prefix=prefix))):
            yield from (aio.KeyValue(pair.key, pair.value, lease=pair.lease) for pair in page.pairs())


async def compare(
    client: aio.Client,
    archived: Iterator[aio.KeyValue],
    selection: Selection,
    progress: Callable[[int], object],
    skips: Callable[[bytes], bool] = lambda key: False,
) -> Plan:
    """Returns the plan that recovers `archived`, which must be in key order. Raises ClientError.

    Only the differences are kept in memory. `progress` receives the number of keys compared so far. The plan
    ignores the keys for which `skips` is true.
    """
    plan, leases, compared_count = Plan(), Leases(client), 0
    async for key, live_kv, archived_kv in _joined(_live_pairs(client, selection), archived):
        compared_count += 1
        if compared_count % PAGE_KEYS == 0:
            progress(compared_count)
        if skips(key):
            continue
        if archived_kv is None:
            if not selection.delete_extra:
                plan.extra.append(key)
            elif live_kv and live_kv.lease:
                plan.leased.append(key)
            else:
                plan.changes.append(Change(key, live_kv, None))
            continue
        plan.archived += 1
        same_value = live_kv is not None and live_kv.value == archived_kv.value
        if live_kv and same_value and live_kv.lease == archived_kv.lease:
            continue
        if not await leases.has_expired(archived_kv.lease):
            plan.changes.append(Change(key, live_kv, archived_kv))
        elif same_value:
            continue  # The owner has registered the key again with a new lease, or it was already made permanent.
        elif selection.make_permanent and not (live_kv and live_kv.lease):
            plan.changes.append(Change(key, live_kv, replace(archived_kv, lease=0)))
        else:
            plan.expired.append(key)
    return plan


async def skip_denied(client: aio.Client, plan: Plan) -> None:
    """Moves the changes that the user may not make to `plan.denied`. Raises ClientError.

    Permission on the selected keys is not always enough: attaching a key to a lease requires write permission on all
    keys of that lease."""
    leased_changes = [change for change in plan.changes if change.after and change.after.lease]
    denied = set(await denied_keys(client, leased_changes))
    plan.changes = [change for change in plan.changes if change.key not in denied]
    plan.denied = sorted(denied)


async def _live_pairs(client: aio.Client, selection: Selection) -> AsyncIterator[aio.KeyValue]:
    """Yields the selected keys of the cluster in key order.

    Each page is read at the current revision, so a compaction cannot interrupt the scan. A consistent snapshot is
    unnecessary because every write is guarded by the revision of its own key.
    """
    start, end = request_range(selection.key, prefix=selection.prefix)

    async def read(first: bytes, limit: int) -> aio.RangeResult:
        return await throttled(partial(client.get, first, range_end=end, limit=limit))

    async for page in read_pages(read, start, PageSize(PAGE_KEYS)):
        for pair in page.kvs:
            yield pair


async def _joined(
    live: AsyncIterator[aio.KeyValue], archived: Iterator[aio.KeyValue]
) -> AsyncIterator[Change]:
    """Merges two sorted sequences, and yields each key with its live and its archived state."""
    archived_kv = next(archived, None)
    async for pair in live:
        while archived_kv and archived_kv.key < pair.key:
            yield Change(archived_kv.key, None, archived_kv)
            archived_kv = next(archived, None)
        if archived_kv and archived_kv.key == pair.key:
            yield Change(pair.key, pair, archived_kv)
            archived_kv = next(archived, None)
        else:
            yield Change(pair.key, pair, None)
    while archived_kv:
        yield Change(archived_kv.key, None, archived_kv)
        archived_kv = next(archived, None)
