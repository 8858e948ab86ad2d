"""Decides when to compact, and when to flush the write buffer. Pure."""

from __future__ import annotations

from collections.abc import Callable

from kvstore.member.state.mvcc.compaction import RECORD_BYTES, SLICE_EVERY_S, Compaction, CompactionRate
from kvstore.member.state.mvcc.keyspace import Keyspace
from kvstore.member.state.storage.flusher import Storage
from kvstore.member.state.storage.write_buffer import JITTER_MIN

CallLater = Callable[[float, Callable[[], None]], object]


class Housekeeping:
    """Runs compaction and flushes between log entries, because a compaction's removals are committed together with the
    entries' writes."""

    def __init__(
        self,
        storage: Storage,
        step_records: int,
        *,
        now: Callable[[], float] | None,
        call_later: CallLater | None,
        wake: Callable[[], None],
        uniform: Callable[[float, float], float],
    ) -> None:
        """See StateMachine for the arguments."""
        self._storage = storage
        self._now = now
        self._call_later = call_later
        self._wake = wake
        self._uniform = uniform
        self._rate = CompactionRate(step_records)
        self._is_timer_set = False

    def step(self, keyspace: Keyspace, compaction: Compaction, applied_index: int) -> bool:
        """Compacts one slice and starts a flush, if they are due. Returns whether to call step() again immediately."""
        storage, write_buffer = self._storage, self._storage.write_buffer
        is_compacting = not (compaction.done or write_buffer.is_partial)
        if is_compacting and compaction.ready(keyspace.removable_revision, write_buffer.filling):
            self._compact(keyspace, compaction)
            if compaction.done:
                # The space is reported as freed only after a commit, so request a commit even if the last slice
                # removed nothing.
                write_buffer.filling.applied_index = applied_index
                write_buffer.is_urgent = True
        if not (storage.is_committing or storage.is_suspended) and write_buffer.is_due(
            None if self._now is None else self._now(), is_compacting
        ):
            storage.flush()
            write_buffer.jitter = self._uniform(JITTER_MIN, 1.0)
        if not (is_compacting and compaction.ready(keyspace.removable_revision, write_buffer.filling)):
            return False  # the next commit wakes the state machine, which calls step() again
        if self._call_later is not None and not self._is_timer_set:
            self._is_timer_set = True
            self._call_later(SLICE_EVERY_S, self._slice_due)
        return self._call_later is None

    def _compact(self, keyspace: Keyspace, compaction: Compaction) -> None:
        meter, records = keyspace.meter, keyspace.budget.items
        if self._now is not None and self._call_later is not None:
            puts = meter.puts + meter.put_bytes // RECORD_BYTES
            records = self._rate.due(self._now(), compaction.target - compaction.progress, puts)
        if records:
            began, before = meter.clock(), compaction.removed
            compaction.step(
                keyspace.store, keyspace.removable_revision, keyspace.write_buffer.filling, records
            )
            meter.compacting(meter.clock() - began, compaction.removed - before, compaction.done)

    def _slice_due(self) -> None:
        self._is_timer_set = False
        self._wake()
