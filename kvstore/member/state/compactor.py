"""Runs physical compaction, which removes superseded versions of keys, and reports its progress. The work is divided
into slices, which are short, rate-limited batches of removals (mvcc/compaction.py). Pure."""

from collections.abc import Callable

from kvstore.member.state.mvcc.compaction import RECORD_BYTES, SLICE_EVERY_S, Compaction, CompactionRate
from kvstore.member.state.mvcc.keyspace import Keyspace
from kvstore.member.state.mvcc.kv_hash import KvHash, hash_versions
from kvstore.member.state.storage.write_buffer import MemTable
from kvstore.shared.scheduler import Job

CallLater = Callable[[float, Callable[[], None]], object]


class Compactor:
    """Compacts between log entries, because a compaction's removals are committed together with the entries' writes."""

    def __init__(
        self,
        keyspace: Keyspace,
        compaction: Compaction,
        *,
        now: Callable[[], float] | None,
        call_later: CallLater | None,
        wake: Callable[[], None],
        resume: Callable[[], None],
    ) -> None:
        """StateMachine describes `now` and `call_later`. `wake` requests a call of StateMachine.turn(), and `resume`
        starts the job that calls step()."""
        self._keyspace = keyspace
        self._compaction = compaction
        self._now = now
        self._call_later = call_later
        self._wake = wake
        self._resume = resume
        self._rate = CompactionRate(keyspace.budget.items)
        self._is_timer_set = False
        self.freed_revision = compaction.progress
        """The revision up to which superseded versions have been removed from LMDB and their space freed."""

    def replaced(self, keyspace: Keyspace, compaction: Compaction) -> None:
        """Called when a snapshot has replaced the state."""
        self._keyspace, self._compaction = keyspace, compaction
        self.freed_revision = compaction.progress

    @property
    def removed_revision(self) -> int:
        """The revision up to which superseded versions are removed, at least in the write buffer. It equals the
        compaction revision once compaction is done."""
        return self._compaction.progress

    def hash_for_client(self, revision: int = 0) -> Job[KvHash]:
        """Computes the hash for a client's HashKV request. Unlike with a plain hash_versions(), the result stays the
        same after a compaction to `revision`."""
        keyspace = self._keyspace
        return hash_versions(keyspace, revision, self._compaction.hashes.get(revision or keyspace.revision))

    def committed(self, memtable: MemTable) -> None:
        """Called after a commit, which may allow the compaction to continue."""
        self.freed_revision = memtable.compacted_to
        if not self._compaction.done:
            self._wake()

    @property
    def is_due(self) -> bool:
        """Whether step() can make progress now. If the rate limit is the only obstacle, `resume` is called later."""
        return not self._is_timer_set and self._is_ready()

    def step(self, applied_index: int) -> bool:
        """Compacts one slice if it is due, and returns whether the next slice is due immediately."""
        if not self.is_due:
            return False
        keyspace, compaction = self._keyspace, self._compaction
        meter, write_buffer, records_max = keyspace.meter, keyspace.write_buffer, keyspace.budget.items
        if self._now is not None and self._call_later is not None:
            puts = meter.puts + meter.put_bytes // RECORD_BYTES
            records_max = self._rate.due(self._now(), compaction.target - compaction.progress, puts)
        if records_max:
            began, removed_before = meter.clock(), compaction.removed
            compaction.step(
                keyspace.store, keyspace.removable_revision, write_buffer.active_memtable, records_max
            )
            meter.compacting(meter.clock() - began, compaction.removed - removed_before, compaction.done)
        if compaction.done:
            # The space is reported as freed only after a commit, so request a commit even if the last slice removed
            # nothing.
            write_buffer.active_memtable.applied_index = applied_index
            write_buffer.is_urgent = True
        self._wake()  # the removals may have made a flush due
        if self._call_later is not None and self._is_ready():
            self._is_timer_set = True
            self._call_later(SLICE_EVERY_S, self._slice_due)
        return self.is_due

    def _is_ready(self) -> bool:
        return self._compaction.ready(
            self._keyspace.removable_revision, self._keyspace.write_buffer.active_memtable
        )

    def _slice_due(self) -> None:
        self._is_timer_set = False
        self._resume()
