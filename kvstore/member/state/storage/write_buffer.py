"""Applied changes that are not in LMDB yet, as a queue of memtables, the newest last. Pure.

A memtable (MemTable) holds the changes that are stored in one transaction. The first memtable may be in the middle of a
commit, the last is the active one, and those in between are sealed and waiting. After the commit, once the read
transaction is renewed, a memtable is dropped as a unit, at no cost per key.

A log entry that changes very many keys fills several memtables, because resizing a large list or dictionary would block
for too long. These memtables have the same number, and are stored in one transaction. A large deletion also starts a
new memtable with the same number.
"""

import bisect
import heapq
from array import array
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from kvstore.member.state.encoding.records import POSITION_SIZE, SHORT_MAX
from kvstore.member.state.storage.tombstones import Tombstones
from kvstore.shared.scheduler import Container

RECORD_OVERHEAD_BYTES: Final = 256  # memory for one record in dictionaries and lists, besides its bytes
INSERT_ONE_BY_ONE_MAX: Final = 64
"""Up to this many new keys are inserted into the sorted list individually. More are added by sorting."""
FLUSH_SIZE: Final = 5_000
"""The number of changes that triggers an immediate flush. Encoding that many takes 2 ms."""
FLUSH_BYTES: Final = 16 << 20
FLUSH_AFTER_S: Final = 5.0
"""The maximum delay of a flush, in seconds. Changes can wait safely, because the write-ahead log already holds them.
With ten flushes per second, LMDB's syncs would often delay the log's sync for the next client write."""
URGENT_FLUSH_AFTER_S: Final = 0.1
"""The shorter delay that applies when changes are needed in LMDB: for a compaction, a snapshot, a range that is slowed
by hundreds of unflushed keys, or a membership change. A membership change is urgent because a restarted member consults
the member table before it replays the log, to reject a peer that has lost its data directory."""
JITTER_MIN: Final = 0.6
"""The lowest value of WriteBuffer.jitter."""


NO_AUTHORS: Final = b""


class Latest(NamedTuple):
    """The newest version of a key. For a tombstone all fields except `record` are zero or empty.

    `head` holds the leading bytes of the KeyValue, which the next version shares: the key, create_revision and the tag
    of mod_revision.
    """

    record: bytes
    create_revision: int
    version: int
    lease: int
    head: bytes


@dataclass(slots=True, eq=False)
class MemTable:
    """Applied changes that are committed to LMDB in one transaction."""

    number: int
    tombstones: Tombstones | None = None
    """The tombstones of a large deletion. They precede `records`, and appear in no other field."""
    records: list[bytes] = field(default_factory=list)  # ascending, because a record begins with its revision
    latest: dict[bytes, Latest | bytes] = field(default_factory=dict)
    """The newest version of each key. A tombstone is stored as a bare record, to save time and memory."""
    operations: dict[tuple[int, bytes], bytes | None] = field(default_factory=dict)
    """Changes of the other tables: (table, LMDB key) -> value, None to delete."""
    drops: list[bytes] = field(default_factory=list)
    """Positions of the versions that compaction removes."""
    forgets: list[tuple[bytes, bytes]] = field(default_factory=list)
    """(key, position of its tombstone) for each deleted key that compaction removes completely."""
    record_bytes: int = 0
    key_bytes: int = 0  # of the records' keys, which are also in `changed`, in `latest` and in the audit log
    # For the audit log (change_log.py).
    changed: list[bytes] = field(default_factory=list)  # the key of each record
    deleted: array[int] = field(default_factory=lambda: array("I"))  # the indexes of tombstones
    authors: list[bytes] = field(default_factory=list)
    """The encoded kvstore.internal.Authors of each log entry that has authors."""
    author_revisions: list[int] = field(default_factory=list)  # the first revision of each item in `authors`
    last_authored_revision: int = 0  # the last revision that has an author
    # What the database contains after the commit. Set when the memtable is sealed.
    applied_index: int = 0
    last_revision: int = 0
    compacted_to: int = 0  # progress of physical compaction, as a revision
    _sorted: list[bytes] = field(default_factory=list)
    _unsorted: list[bytes] = field(default_factory=list)

    def add(self, key: bytes, latest: Latest) -> None:
        record = latest.record
        self.records.append(record)
        self.changed.append(key)
        if key not in self.latest:
            self._unsorted.append(key)
        self.latest[key] = latest
        self.record_bytes += len(record)
        self.key_bytes += len(key)

    def add_tombstones(self, keys: list[bytes], records: list[bytes]) -> None:
        """Like add(), for a batch of tombstones."""
        latest, first = self.latest, len(self.records)
        self.records += records
        self.changed += keys
        self.deleted.extend(range(first, len(self.records)))
        self._unsorted += (
            keys if latest.keys().isdisjoint(keys) else [key for key in keys if key not in latest]
        )
        latest.update(zip(keys, records, strict=True))
        self.record_bytes += sum(map(len, records))
        self.key_bytes += sum(map(len, keys))

    def expanded(self, start: int, stop: int) -> tuple[MemTable, dict[bytes, int]]:
        """Returns tombstones[start:stop] as a separate memtable, and the leases that their keys had."""
        assert self.tombstones is not None, "the memtable does not start with a large deletion"
        keys, records, leases = self.tombstones.between(start, stop)
        part = MemTable(self.number, records=records, changed=keys, deleted=array("I", range(len(keys))))
        part.authors, part.author_revisions = self.authors, self.author_revisions
        part.last_authored_revision = self.last_authored_revision
        return part, leases

    def add_authors(self, before: int, revision: int, authors: bytes) -> None:
        """Records the authors of the revisions after `before`, up to and including `revision`."""
        if self.last_authored_revision not in (0, before):  # the revisions in between have no author
            self.author_revisions.append(self.last_authored_revision + 1)
            self.authors.append(NO_AUTHORS)
        self.author_revisions.append(before + 1)
        self.authors.append(authors)
        self.last_authored_revision = revision

    def keys(self, start: bytes, end: bytes | None) -> Iterator[bytes] | None:
        """Returns the keys in `latest` with start <= key < end in order, or None if there are none. New keys are sorted
        on demand."""
        sorted_keys, new_keys = self._sorted, self._unsorted
        if new_keys:
            if len(new_keys) <= INSERT_ONE_BY_ONE_MAX:
                for key in new_keys:
                    bisect.insort(sorted_keys, key)
            else:
                new_keys.sort()
                stays_sorted = not sorted_keys or sorted_keys[-1] < new_keys[0]
                sorted_keys += new_keys
                if not stays_sorted:
                    sorted_keys.sort()
            self._unsorted = []
        low = bisect.bisect_left(sorted_keys, start)
        high = len(sorted_keys) if end is None else bisect.bisect_left(sorted_keys, end)
        return map(sorted_keys.__getitem__, range(low, high)) if low < high else None

    def version(self, position: bytes) -> bytes | None:
        at = bisect.bisect_left(self.records, position)
        if at < len(self.records) and self.records[at].startswith(position):
            return self.records[at]
        return None

    def containers(self) -> list[Container]:
        """Returns what Scheduler.free() should empty after the commit."""
        containers: list[Container] = [
            self.records,
            self.changed,
            self._sorted,
            self._unsorted,
            self.latest,
            self.operations,
        ]
        return containers if self.tombstones is None else containers + self.tombstones.containers()

    @property
    def size(self) -> int:
        """The number of changes to store."""
        return len(self.records) + len(self.operations)

    @property
    def empty(self) -> bool:
        return not (self.records or self.operations or self.drops or self.forgets or self.applied_index)


class WriteBuffer:
    """Holds the queue of memtables, serves reads of unflushed changes, and decides when a flush is due."""

    def __init__(self, flush_bytes: int = FLUSH_BYTES) -> None:
        """A memtable whose records reach `flush_bytes` is flushed immediately."""
        self._flush_bytes = flush_bytes
        self._last_number = 1
        self.waiting_since: float | None = None  # the time of the oldest change that is not being committed
        self.is_urgent = False  # the memtable that is being filled should be stored soon
        self.jitter = 1.0
        """The fraction of each limit at which a flush is due. All members get the same changes, so without jitter they
        would sync their databases at the same moment, and a client write would have to wait for a busy disk in every
        possible quorum."""
        self.is_partial = False  # the buffer holds part of a log entry, which must not be stored yet
        self.active_memtable = MemTable(1)  # the memtable that receives new changes
        self.memtables: deque[MemTable] = deque([self.active_memtable])

    def is_due(self, now: float | None, urgent: bool = False) -> bool:
        """Returns whether the first memtable is large or old enough to be flushed. `now` is in monotonic seconds; if it
        is None, any change is due immediately."""
        active_memtable = self.active_memtable
        if self.memtables[0] is not active_memtable:
            return not self.is_partial or self.memtables[0].number != active_memtable.number
        if active_memtable.empty or self.is_partial:
            return False
        jitter = self.jitter
        if (
            now is None
            or active_memtable.size >= FLUSH_SIZE * jitter
            or active_memtable.record_bytes >= self._flush_bytes * jitter
        ):
            return True
        if self.waiting_since is None:
            self.waiting_since = now
        return now - self.waiting_since >= jitter * (
            URGENT_FLUSH_AFTER_S if urgent or self.is_urgent else FLUSH_AFTER_S
        )

    def seal(self) -> None:
        """Starts a new memtable."""
        self._last_number += 1
        self.is_urgent = False
        self.active_memtable = MemTable(self._last_number)
        self.memtables.append(self.active_memtable)

    def split(self, records_max: int) -> None:
        """Continues a long log entry in another memtable, if the current memtable has at least `records_max`
        records."""
        memtable = self.active_memtable
        if len(memtable.records) >= records_max:
            memtable.keys(b"", b"")  # sorts the memtable's keys as a side effect
            self.active_memtable = MemTable(memtable.number)
            self.memtables.append(self.active_memtable)

    def add(self, tombstones: Tombstones) -> None:
        """Starts a memtable with the same number for the tombstones of a large deletion."""
        self.active_memtable = MemTable(self.active_memtable.number, tombstones)
        self.memtables.append(self.active_memtable)

    def numbered(self, number: int) -> list[MemTable]:
        """Returns the memtables with this number, which are stored in one transaction."""
        return [memtable for memtable in self.memtables if memtable.number == number]

    def has_shared_place(self) -> bool:
        """Returns whether the active memtable has several long keys with the same first SHORT_MAX bytes."""
        keys = self.active_memtable.latest
        if max(map(len, keys), default=0) <= SHORT_MAX:
            return False
        prefixes = [key[:SHORT_MAX] for key in keys if len(key) > SHORT_MAX]
        return len(set(prefixes)) < len(prefixes)

    def drop_first(self, number: int) -> list[MemTable]:
        """Removes the first memtables, which are in LMDB."""
        assert self.memtables[0].number == number, f"memtable {number} committed, which is not the first"
        return [self.memtables.popleft() for _ in self.numbered(number)]

    def latest(self, key: bytes) -> Latest | None:
        for memtable in reversed(self.memtables):
            version = memtable.latest.get(key)
            if version is None and memtable.tombstones is not None:
                version = memtable.tombstones.get(key)
            if version is not None:
                return Latest(version, 0, 0, 0, b"") if isinstance(version, bytes) else version
        return None

    def latest_of(self, keys: list[bytes]) -> dict[bytes, bytes]:
        """Returns the newest record of each of the `keys` that has a record in the write buffer."""
        records: dict[bytes, bytes] = {}
        for memtable in self.memtables:  # the newest last
            for key in memtable.latest.keys() & keys:
                latest = memtable.latest[key]
                records[key] = latest if isinstance(latest, bytes) else latest.record
        return records

    def items(self, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Yields (key, newest record) in key order. The iterator is valid until the next write. It is lazy, so that
        reading the start of a long range does not visit the remainder."""
        sources = [keys for memtable in self.memtables if (keys := memtable.keys(start, end)) is not None]
        sources += [tombstones.keys(start, end) for tombstones in self.unstored_deletions()]
        sorted_keys: Iterable[bytes] = sources[0] if len(sources) == 1 else heapq.merge(*sources)
        previous_key = None
        for key in sorted_keys:
            if key != previous_key:
                previous_key = key
                latest = self.latest(key)
                assert latest is not None, "a listed key has no record"
                yield key, latest.record

    def version(self, position: bytes) -> bytes | None:
        for memtable in self.memtables:
            tombstones, records = memtable.tombstones, memtable.records
            if tombstones is not None and (at := tombstones.below(position)) < tombstones.count:
                record = tombstones.between(at, at + 1)[1][0]
                return record if record.startswith(position) else None
            if records and records[-1][:POSITION_SIZE] >= position:
                return memtable.version(position)
        return None

    def history(self, position: bytes) -> Iterator[bytes]:
        for memtable in self.memtables:
            tombstones, records = memtable.tombstones, memtable.records
            if tombstones is not None:
                yield from tombstones.records(tombstones.below(position))
            if records and records[-1][:POSITION_SIZE] >= position:
                for at in range(bisect.bisect_left(records, position), len(records)):
                    yield records[at]

    def unstored_deletions(self) -> list[Tombstones]:
        return [memtable.tombstones for memtable in self.memtables if memtable.tombstones is not None]

    @property
    def record_count(self) -> int:
        deleted = sum([tombstones.count for tombstones in self.unstored_deletions()])
        return deleted + sum([len(memtable.records) for memtable in self.memtables])

    @property
    def record_bytes(self) -> int:
        deleted = sum([tombstones.record_bytes for tombstones in self.unstored_deletions()])
        return deleted + sum([memtable.record_bytes for memtable in self.memtables])

    @property
    def byte_count(self) -> int:
        """The memory that the write buffer uses, in bytes."""
        size = 0
        for memtable in self.memtables:
            size += (
                memtable.record_bytes + 2 * memtable.key_bytes + RECORD_OVERHEAD_BYTES * len(memtable.records)
            )
            if memtable.tombstones is not None:
                size += memtable.tombstones.memory_bytes
        return size
