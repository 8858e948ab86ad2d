"""Caches the order of the keys in a lock's or an election's queue (lock_queue.py), for all its callers on this member.

The store sorts keys by name, but the queue is ordered by create revision, so finding a position takes a scan of the
whole queue. The result of a scan stays useful without a watch, because keys that are created later go to the end of
the queue, and older keys can only disappear. Each key is looked up in the store before it is returned, so deletions,
compactions and snapshots need not invalidate the cache. The queue is scanned again when all keys of the previous scan
are gone, so each key is scanned about once.
"""

from bisect import bisect_left
from weakref import WeakValueDictionary

from kvstore.member.sorting import Sorted
from kvstore.member.state.machine import StateMachine
from kvstore.member.state.mvcc.read_view import ReadView
from kvstore.pb.mvccpb_pb2 import KeyValue
from kvstore.shared.lock_keys import is_holder
from kvstore.shared.scheduler import Job

_ANY_LEASE = 1


class QueueOrders:
    """Keeps the QueueOrder of each queue for as long as a caller refers to it."""

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine
        self._by_name: WeakValueDictionary[bytes, QueueOrder] = WeakValueDictionary()

    def of(self, name: bytes) -> QueueOrder:
        return self._by_name.setdefault(name, QueueOrder(self._machine, name))


class QueueOrder:
    """Finds keys in one queue. Searches run in steps, because a client may specify a prefix with a million keys.

    Invariant: unless `_has_unleased_key` is set, `_entries` has every key in the queue that was created at or before
    `_scanned_at`.
    """

    def __init__(self, machine: StateMachine, name: bytes) -> None:
        self.prefix = name + b"/"
        self.range_end = name + b"0"
        self._machine = machine
        self._entries: list[tuple[int, bytes]] = []
        """The sorted (create revision, key) of the scanned keys and of this member's waiters. Some may be deleted."""
        self._scanned_at = 0  # the revision of the latest scan
        self._has_unleased_key = False
        """Whether a key lacks only a lease to be in the queue. A put can insert such a key at any position."""

    def add(self, key: bytes, created: int) -> None:
        """Records a waiter's key, so that the next waiter finds a predecessor without a scan."""
        entry = created, key
        index = bisect_left(self._entries, entry)
        if entry not in self._entries[index : index + 1]:
            self._entries.insert(index, entry)

    def first(self) -> Job[tuple[int, KeyValue | None]]:
        """Returns a revision that is not older than this call, and the first key in the queue at that revision."""
        while not self._has_unleased_key and (count := self._count_before(self._scanned_at + 1)):
            if (kv := self._find_existing(range(count))) is not None:
                return self._machine.revision, kv
            if self._machine.scheduler.budget.should_yield():
                yield
        return (yield from self._scan())

    def predecessor(self, created: int) -> Job[KeyValue | None]:
        """Returns the newest known key in the queue that was created before the revision `created`, which this member
        must have applied. Returns None only if the queue has no such key. The result holds at the current revision."""
        began_at = self._machine.revision
        while True:
            if count := self._count_before(created):
                if (kv := self._find_existing(range(count)[::-1])) is not None:
                    return kv
                if self._machine.scheduler.budget.should_yield():
                    yield
            elif self._scanned_at >= (began_at if self._has_unleased_key else created):
                return None
            else:
                yield from self._scan()

    def _count_before(self, revision: int) -> int:
        return bisect_left(self._entries, (revision, b""))

    def _find_existing(self, indexes: range) -> KeyValue | None:
        """Looks up entries for one step, and returns the first key that is still in the queue. Removes the entries
        before that key."""
        budget, found = self._machine.scheduler.budget, None
        gone: list[int] = []
        for index in indexes:
            if (found := self._look_up(*self._entries[index])) is not None:
                break
            gone.append(index)
            budget.charge()
            if budget.is_exhausted:
                break
        if gone:  # deleted as one slice, because each deletion moves the whole list
            del self._entries[min(gone) : max(gone) + 1]
        return found

    def _look_up(self, created: int, key: bytes) -> KeyValue | None:
        """Returns the current version of a key, or None if the key has left the queue."""
        encoded = self._machine.keyspace.get(key, self._machine.revision)
        if encoded is not None and (kv := KeyValue.FromString(bytes(encoded))).create_revision == created:
            if kv.lease:
                return kv
            self._has_unleased_key = True
        return None

    def _scan(self) -> Job[tuple[int, KeyValue | None]]:
        """Reads the queue into the cache. Returns the revision that was read, and the first key at that revision."""
        revision, budget = self._machine.revision, self._machine.scheduler.budget
        sorter, has_unleased_key = Sorted(budget.bulk_items), False
        entries: list[tuple[int, bytes]] = []
        with ReadView(self._machine.keyspace, revision) as view:
            for page in view.pages(self.prefix, self.range_end):
                found = []
                for kv in page.pairs():
                    if is_holder(self.prefix, kv.key, kv.lease):
                        found.append((kv.create_revision, (kv.create_revision, kv.key)))
                    elif not has_unleased_key:
                        has_unleased_key = is_holder(self.prefix, kv.key, _ANY_LEASE)
                sorter.add(found)
                if page.has_more:
                    yield
            for batch in budget.batches(sorter.items()):
                entries += batch
                if budget.should_yield(len(batch)):
                    yield
            first = view.get(entries[0][1]) if entries else None
        if revision >= self._scanned_at:  # another caller's scan may have overtaken this scan
            entries += self._entries[self._count_before(revision + 1) :]
            self._entries, self._scanned_at, self._has_unleased_key = entries, revision, has_unleased_key
        return revision, first
