"""Physical compaction: removes superseded versions in slices, after the logical compaction.

Applying a compaction only moves keyspace.compact_revision, which decides what can be read. The removal then goes
through the committed history up to the target. For each record it drops the version that the record replaced, and it
drops tombstones below the target together with their keys. A tombstone exactly at the target stays, so that a watch
from there still gets the delete (etcd 18089, 19179). The current revision does not change (etcd 17780).

Progress is stored in the same transaction as the removals. Removals are idempotent, so after a restart the removal
continues at the start of the revision it had reached. CompactionRate limits its speed, so that it slows
down writes less. Pure.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

from kvstore.member.state.encoding.records import (
    ANCHOR_AT,
    FLAGS_AT,
    NO_REVISION,
    PREVIOUS_AT,
    REVISION,
    bound,
    key_of,
)
from kvstore.member.state.mvcc.kv_hash import CompactedHashes
from kvstore.member.state.storage.reader import Reader
from kvstore.member.state.storage.write_buffer import MemTable

RECORD_BYTES: Final = 2 << 10
"""A slice has at most so many bytes for each record that it may have, since all of them are checked."""
SLICE_EVERY_S: Final = 0.005
RATE_FACTOR_MAX: Final = 4
"""A compaction that is falling behind runs at most this many times as fast."""
DONE_WITHIN_S: Final = 10.0
IDLE_S: Final = 1.0  # without a slice, after which the next one is the first of a compaction
DROPS_PER_MEMTABLE: Final = 20_000
"""More would make a transaction of the storage process too long."""


class Compaction:
    def __init__(self, *, target: int, progress: int) -> None:
        """target: the compaction revision; progress: the revision up to which the removal is stored."""
        self.target = target
        self._position = REVISION.pack(progress, 0)  # of the next record to visit
        self.progress = progress
        self.done = progress >= target
        self.removed = 0
        self.hashes = CompactedHashes()

    def set_target(self, target: int) -> None:
        """Sets a later target. Continues at the start of the current revision, because a tombstone exactly at the old
        target is below the new one."""
        assert target > self.target, f"compaction to {target} after one to {self.target}"
        self.hashes.compacted(self.target, target)
        self.target = target
        self.done = False
        self._position = REVISION.pack(self.progress, 0)

    def ready(self, committed_revision: int, into: MemTable) -> bool:
        """Whether step() can make progress now: the next records are in LMDB, and the memtable has room."""
        reachable = min(self.target, committed_revision)
        return not self.done and self._position <= bound(reachable) and len(into.drops) < DROPS_PER_MEMTABLE

    def step(self, store: Reader, committed_revision: int, into: MemTable, most: int) -> None:
        """Visits at most `most` records, and adds their removals to a memtable."""
        if not self.ready(committed_revision, into):
            return
        reachable = min(self.target, committed_revision)
        some = store.history_slice(self._position, most + 1, most * RECORD_BYTES)
        count = bisect_left(some, (REVISION.pack(reachable + 1, 0), b""))
        is_cut = count == len(some) and (
            count > most or sum([len(rest) for _, rest in some]) >= most * RECORD_BYTES
        )
        del some[min(count, most) :]
        self.hashes.visited(some)
        self._remove(some, into)
        if is_cut:
            main, sub = REVISION.unpack(some[-1][0])
            self._position = REVISION.pack(main, sub + 1)
            self.progress = max(self.progress, main - 1)
        else:
            self._position = REVISION.pack(reachable + 1, 0)
            self.progress = reachable
            self.done = reachable >= self.target

    def _remove(self, some: list[tuple[bytes, bytes]], into: MemTable) -> None:
        """some: (position, the record without it), as stored in the history table."""
        for own, rest in some:
            previous = rest[PREVIOUS_AT - 12 : ANCHOR_AT - 12]
            if previous != NO_REVISION:
                self.removed += 1
                into.drops.append(previous)
            if rest[FLAGS_AT - 12] and int.from_bytes(own[:8], "big") < self.target:
                into.drops.append(own)
                into.forgets.append((key_of(own + rest), own))


class CompactionRate:
    """Limits how fast a compaction removes records. Without a limit every member's loop and storage process would be
    busy with it at the same time. A slice has one step's records and one more for each put since the last, or what is
    needed to finish within DONE_WITHIN_S, and at most RATE_FACTOR_MAX times as many. Only that deadline makes a late
    slice larger, because on a busy machine the next one is then later still."""

    def __init__(self, step_records: int) -> None:
        self._step_records = step_records
        self._last_slice_at = float("-inf")
        self._puts = 0

    def due(self, now: float, left: int, puts: int) -> int:
        """How many records the next slice may visit now, 0 for none yet. now: monotonic seconds; left: remaining
        revisions; puts: how many the member has applied so far, and one more for each RECORD_BYTES of them."""
        elapsed = now - self._last_slice_at
        if elapsed < 0.9 * SLICE_EVERY_S:  # timers have a resolution of 1 ms
            return 0
        wanted = self._step_records
        if elapsed <= IDLE_S:
            wanted = max(wanted + puts - self._puts, int(left * elapsed / DONE_WITHIN_S))
        self._last_slice_at, self._puts = now, puts
        return min(wanted, self._step_records * RATE_FACTOR_MAX)
