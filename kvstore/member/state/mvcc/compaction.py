"""Physical compaction: removes superseded versions in short batches (slices).

Applying a compaction request (the logical compaction) only moves keyspace.compact_revision, which decides what can be
read. The removal then goes through the committed history up to the target. For each record, the version that the record
replaced is removed. Tombstones below the target are removed together with their keys. A tombstone exactly at the target
stays, so that a watch from there still gets the delete (see etcd bugs 18089 and 19179). The current revision does not
change (etcd bug 17780).

Progress is stored in the same transaction as the removals. Removals are idempotent, so after a restart the compaction
resumes at the start of the revision that it had reached. CompactionRate limits its speed, to reduce the impact on
writes. Pure.
"""

from bisect import bisect_left
from typing import Final

from kvstore.member.state.encoding.records import (
    ANCHOR_AT,
    FLAGS_AT,
    NO_REVISION,
    POSITION_SIZE,
    PREVIOUS_AT,
    REVISION,
    bound,
    key_of,
)
from kvstore.member.state.mvcc.kv_hash import CompactedHashes
from kvstore.member.state.storage.reader import Reader
from kvstore.member.state.storage.write_buffer import MemTable

RECORD_BYTES: Final = 2 << 10
"""A slice that may visit N records may read N times this many bytes. The limit is needed because verifying the
checksums takes time for every byte."""
SLICE_EVERY_S: Final = 0.005
RATE_FACTOR_MAX: Final = 4
"""A compaction that is falling behind runs at most this many times as fast."""
DONE_WITHIN_S: Final = 10.0
"""A compaction speeds up if its remaining work would take more than this many seconds."""
IDLE_S: Final = 1.0  # after this long without a slice, the next slice counts as the start of a compaction
DROPS_PER_MEMTABLE: Final = 20_000
"""The maximum number of removals per memtable. More would make the storage process's transaction too long."""


class Compaction:
    """Tracks the progress of physical compaction, and finds the versions to remove."""

    def __init__(self, *, target: int, progress: int) -> None:
        """`target` is the compaction revision, and `progress` the revision up to which the removals are stored."""
        self.target = target
        self._position = REVISION.pack(progress, 0)  # the position of the next record to visit
        self.progress = progress
        self.done = progress >= target
        self.removed = 0
        self.hashes = CompactedHashes()

    def set_target(self, target: int) -> None:
        """Sets a later target. Compaction goes back to the start of the revision that it has reached, because a
        tombstone exactly at the old target was kept, and must now be removed."""
        assert target > self.target, f"compaction to {target} after one to {self.target}"
        self.hashes.compacted(self.target, target)
        self.target = target
        self.done = False
        self._position = REVISION.pack(self.progress, 0)

    def ready(self, committed_revision: int, into: MemTable) -> bool:
        """Whether step() can make progress now: the next records are in LMDB, and the memtable has room."""
        reachable = min(self.target, committed_revision)
        return not self.done and self._position <= bound(reachable) and len(into.drops) < DROPS_PER_MEMTABLE

    def step(self, store: Reader, committed_revision: int, into: MemTable, records_max: int) -> None:
        """Visits at most `records_max` records, and adds their removals to a memtable."""
        if not self.ready(committed_revision, into):
            return
        reachable = min(self.target, committed_revision)
        versions = store.history_slice(self._position, records_max + 1, records_max * RECORD_BYTES)
        count = bisect_left(versions, (REVISION.pack(reachable + 1, 0), b""))
        has_more = count == len(versions) and (
            count > records_max or sum([len(rest) for _, rest in versions]) >= records_max * RECORD_BYTES
        )
        del versions[min(count, records_max) :]
        self.hashes.visited(versions)
        self._remove(versions, into)
        if has_more:
            main, sub = REVISION.unpack(versions[-1][0])
            self._position = REVISION.pack(main, sub + 1)
            self.progress = max(self.progress, main - 1)
        else:
            self._position = REVISION.pack(reachable + 1, 0)
            self.progress = reachable
            self.done = reachable >= self.target

    def _remove(self, versions: list[tuple[bytes, bytes]], into: MemTable) -> None:
        """Adds the removals for history entries, each given as its position (revision and sub-revision) and the other
        fields of its record."""
        for position, rest in versions:
            previous = rest[PREVIOUS_AT - POSITION_SIZE : ANCHOR_AT - POSITION_SIZE]
            if previous != NO_REVISION:
                self.removed += 1
                into.drops.append(previous)
            if rest[FLAGS_AT - POSITION_SIZE] and int.from_bytes(position[:8], "big") < self.target:
                into.drops.append(position)
                into.forgets.append((key_of(position + rest), position))


class CompactionRate:
    """Limits how fast a compaction removes records. Without a limit, it would occupy the event loop and the storage
    process of every member at the same time.

    A slice may visit `step_records` records plus one for each put since the last slice. It may visit more if that is
    needed to finish within DONE_WITHIN_S, but never more than RATE_FACTOR_MAX times `step_records`. Except to meet this
    deadline, a late slice is not enlarged to make up for the delay, because on a busy host a larger slice would delay
    the next one even more."""

    def __init__(self, step_records: int) -> None:
        self._step_records = step_records
        self._last_slice_at = float("-inf")
        self._puts = 0

    def due(self, now: float, left: int, puts: int) -> int:
        """Returns how many records the next slice may visit, or 0 if it is not due yet. `now` is in monotonic seconds,
        and `left` is the number of remaining revisions. `puts` is the number of puts that the member has applied, plus
        one for each RECORD_BYTES of their data."""
        elapsed = now - self._last_slice_at
        if elapsed < 0.9 * SLICE_EVERY_S:  # timers have a resolution of 1 ms
            return 0
        records = self._step_records
        if elapsed <= IDLE_S:
            records = max(records + puts - self._puts, int(left * elapsed / DONE_WITHIN_S))
        self._last_slice_at, self._puts = now, puts
        return min(records, self._step_records * RATE_FACTOR_MAX)
