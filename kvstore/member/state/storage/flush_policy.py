"""Decides when the write buffer is flushed to LMDB. Pure."""

from collections.abc import Callable

from kvstore.member.state.storage import tables
from kvstore.member.state.storage.flusher import Storage
from kvstore.member.state.storage.write_buffer import JITTER_MIN, MemTable


class FlushPolicy:
    """Starts a flush when the write buffer is large or old enough, or when another component needs one."""

    def __init__(
        self,
        storage: Storage,
        *,
        now: Callable[[], float] | None,
        wake: Callable[[], None],
        uniform: Callable[[float, float], float],
    ) -> None:
        """StateMachine describes `now` and `uniform`. `wake` requests a call of StateMachine.turn()."""
        self._storage = storage
        self._now = now
        self._wake = wake
        self._uniform = uniform
        self._needs_room = False
        """True from make_room() until the next commit."""
        self.compared_index = 0
        """The index of the entry at which the members compare their states, or 0. A memtable must end after that entry.
        See compare_at()."""
        self.on_compared: list[Callable[[int, bytes], None]] = []
        """Called with the index and the checksums that compare_at() has requested."""

    @property
    def backlog_bytes(self) -> int:
        """The memory used by unflushed changes. It is 0 while an entry is partially applied, because backpressure must
        not keep that entry from finishing."""
        write_buffer = self._storage.write_buffer
        return 0 if write_buffer.is_partial else write_buffer.byte_count

    def flush_if_due(self, is_urgent: bool) -> None:
        """Starts a flush if one is due. `is_urgent` has the effect of store_soon(), for this call only."""
        storage, write_buffer = self._storage, self._storage.write_buffer
        if not (storage.is_committing or storage.is_suspended) and write_buffer.is_due(
            None if self._now is None else self._now(), is_urgent
        ):
            storage.flush()
            write_buffer.jitter = self._uniform(JITTER_MIN, 1.0)

    def store_soon(self) -> None:
        """Flushes to LMDB within URGENT_FLUSH_AFTER_S (write_buffer.py)."""
        self._storage.write_buffer.is_urgent = True

    def make_room(self) -> None:
        """Reports that entries wait for room in the write buffer. The next turn starts a flush if possible, and `wake`
        is called when a flush has finished."""
        self._needs_room = True
        if not self._has_sealed_memtable():
            self._storage.seal()  # otherwise the flush would wait until the changes are old enough

    def compare_at(self, index: int) -> None:
        """Arranges to store the state as of entry `index`, which must not be applied yet, and then to pass the tables'
        checksums to `on_compared`. These checksums are equal on all members with the same state."""
        self.compared_index = index

    def committed(self, memtable: MemTable) -> None:
        """Called when LMDB has committed the memtable."""
        if memtable.applied_index == self.compared_index:
            self.compared_index = 0
            for listener in self.on_compared:
                listener(memtable.applied_index, tables.comparable_sums(self._storage.reader))
        if self._needs_room or self._has_sealed_memtable():
            self._needs_room = False
            self._wake()

    def _has_sealed_memtable(self) -> bool:
        write_buffer = self._storage.write_buffer
        return write_buffer.memtables[0] is not write_buffer.active_memtable
