"""Writes applied changes to LMDB, one memtable of the write buffer at a time.

Keyspace, Lessor, … ─► write_buffer.active_memtable ─ is_due() ─► sealed ─► backend ─► committed ─► reader
"""

import os
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

from kvstore import log
from kvstore.member.large_files import free
from kvstore.member.state.encoding.records import LEASE_KEYS
from kvstore.member.state.meters import StateMeter
from kvstore.member.state.storage import mapped_pages, snapshot
from kvstore.member.state.storage.backend import (
    DATABASE,
    Backend,
    BackendOptions,
    CallSoon,
    Failed,
    OpenBackend,
)
from kvstore.member.state.storage.change_log import PIECE_KEYS, ChangeLog, ChangeLogLimits
from kvstore.member.state.storage.process import COMMITS_PER_REMAP, encode_frame
from kvstore.member.state.storage.tables import attachment
from kvstore.member.state.storage.write_buffer import FLUSH_SIZE, MemTable, WriteBuffer
from kvstore.shared.scheduler import Scheduler


@dataclass(frozen=True, slots=True)
class Replacement:
    """A database that Storage.replace() has opened. `former` is a file descriptor of the replaced database."""

    backend: Backend
    former: int


class Storage:
    """Owns the write buffer, the backend and the reader, and flushes memtables to LMDB. Call open() first."""

    def __init__(
        self,
        directory: str,
        options: BackendOptions,
        *,
        opener: OpenBackend,
        call_soon: CallSoon | None,
        meter: StateMeter,
        scheduler: Scheduler,
        on_seal: Callable[[MemTable], None],
        on_committed: Callable[[MemTable], None],
        on_failure: Failed,
        flush_bytes: int,
        change_log: ChangeLogLimits,
    ) -> None:
        """`on_seal` adds the applied index and the counters to a memtable before the memtable is sealed (closed to
        further changes). `on_committed` is called after a commit, as soon as reads of the memtable's records go to
        LMDB."""
        self._directory = directory
        self._options = options
        self._opener = opener
        self._call_soon = call_soon
        self._meter = meter
        self._scheduler = scheduler
        self._on_seal = on_seal
        self._on_committed = on_committed
        self._on_failure = on_failure
        self._flush_bytes = flush_bytes
        self._change_log_limits = change_log
        self.is_suspended = False
        """While this is true, no commit may start, because the database is being defragmented."""
        self.map_lock = threading.Lock()
        """Held while another thread reads the database, whose file must stay open and mapped."""

    def open(self) -> None:
        """Opens or creates the database. Blocks until the storage process has started."""
        self._begin(self._open())

    def replace(self, path: str, *, is_copy: bool = True) -> Replacement:
        """Durably replaces the database file with a snapshot, and opens it. The former database stays in use until
        switch_to() or continue_with() is called. `is_copy` is as for snapshot.install(). Blocks, but may be called in a
        thread. Raises BadSnapshot or UnknownState."""
        former = os.open(os.path.join(self._directory, DATABASE), os.O_WRONLY | os.O_CLOEXEC)
        try:
            snapshot.install(self._directory, path, is_copy=is_copy)
            return Replacement(self._open(), former)
        except BaseException:
            os.close(former)
            raise

    def switch_to(self, new: Replacement) -> Callable[[], None]:
        """Switches to the new database and discards the write buffer. Returns a function that closes the former
        database and frees its space. That function blocks, and may be called in a thread."""
        close_former = self._retire(new)
        self._begin(new.backend)
        return close_former

    def continue_with(self, new: Replacement) -> Callable[[], None]:
        """Like switch_to(), for a database with the same contents as the current one. Keeps the write buffer."""
        assert self.is_suspended and not self.is_committing, "the database has changed since it was copied"
        close_former = self._retire(new)
        self.backend = new.backend
        self.reader = self.change_log.reader = new.backend.reader
        return close_former

    def _retire(self, new: Replacement) -> Callable[[], None]:
        """Stops reading the current database, and returns the function that closes it."""
        former = self.backend
        former.reader.close()

        def close() -> None:
            with self.map_lock:
                former.close()
            free(new.former)

        return close

    def _open(self) -> Backend:
        backend_holder: list[Backend] = []

        def committed(number: int) -> None:
            if backend_holder[0] is self.backend:  # ignore the commits of a replaced backend
                self._committed(number)

        backend = self._opener(
            self._directory,
            self._options,
            call_soon=self._call_soon,
            committed=committed,
            failed=self._failed,
        )
        backend_holder.append(backend)
        return backend

    def _begin(self, backend: Backend) -> None:
        self.backend = backend
        self.reader = backend.reader
        self.write_buffer = WriteBuffer(self._flush_bytes)
        self.change_log: ChangeLog = ChangeLog(self.reader, self.write_buffer, self._change_log_limits)
        self.is_committing: bool = False
        self._committing_since = 0.0

    def close(self) -> None:
        """Closes the database and discards the write buffer. A commit that has begun is finished."""
        with self.map_lock:
            self.backend.close()

    @property
    def is_flushed(self) -> bool:
        """Whether everything applied is in LMDB."""
        write_buffer = self.write_buffer
        has_one_memtable = write_buffer.memtables[0] is write_buffer.active_memtable
        return has_one_memtable and write_buffer.active_memtable.empty and not self.is_committing

    def flush(self) -> None:
        """Starts to commit the first memtable, unless a commit is under way."""
        if self.is_committing:
            return
        assert not self.is_suspended, "the commit would be missing from the defragmented copy"
        memtables = self.write_buffer.numbered(self.write_buffer.memtables[0].number)
        if memtables[-1] is self.write_buffer.active_memtable:
            self.seal()
        self.write_buffer.waiting_since = None
        self.is_committing = True
        self._committing_since = self._meter.clock()
        self.backend.submit(partial(_encoded, memtables, self.change_log))

    def seal(self) -> None:
        """Closes the current memtable and starts another."""
        # Remove up to twice as many changes from the audit log as a full memtable adds, so that the log can shrink.
        self.change_log.remove_old(self.write_buffer.active_memtable, 2 * FLUSH_SIZE)
        self._on_seal(self.write_buffer.active_memtable)
        self.write_buffer.seal()

    def _committed(self, number: int) -> None:
        self.is_committing = False
        self._meter.commit_seconds.observe(self._meter.clock() - self._committing_since)
        self._renew_reader(number)
        committed_memtables = self.write_buffer.drop_first(number)
        self._on_committed(committed_memtables[-1])
        self._scheduler.free(
            [container for memtable in committed_memtables for container in memtable.containers()]
        )

    def _renew_reader(self, number: int) -> None:
        """Renews the read transaction, and periodically releases the memory of the pages that were read."""
        if number % COMMITS_PER_REMAP or not self.map_lock.acquire(blocking=False):
            self.reader.renew()
        elif mapped_pages.are_many():
            threading.Thread(target=self._unmap, name="unmap", daemon=True).start()
            self.reader.renew()
        else:
            try:
                self.reader.renew(map_anew=True)
            finally:
                self.map_lock.release()

    def _unmap(self) -> None:
        try:
            mapped_pages.unmap(os.path.join(self._directory, DATABASE))
        except (OSError, ImportError) as error:
            log.warn("cannot release the memory of the database's pages", error=str(error))
        finally:
            self.map_lock.release()

    def _failed(self, error: Exception) -> None:
        self.is_committing = False
        self._on_failure(error)


def _encoded(memtables: list[MemTable], change_log: ChangeLog) -> bytes:
    """Encodes memtables as frames. Runs outside the event loop's thread."""
    frames = []
    for memtable in _expanded(memtables):
        change_log.pack(memtable)
        frames.append(
            encode_frame(
                memtable.number, memtable.records, memtable.drops, memtable.forgets, memtable.operations
            )
        )
    return b"".join(frames)


def _expanded(memtables: list[MemTable]) -> Iterator[MemTable]:
    """Yields the memtables, with the tombstones of large deletions expanded into small memtables."""
    for memtable in memtables:
        for start in range(0, memtable.tombstones.count if memtable.tombstones else 0, PIECE_KEYS):
            part, leases = memtable.expanded(start, start + PIECE_KEYS)
            part.operations = {(LEASE_KEYS, attachment(lease, key)[0]): None for key, lease in leases.items()}
            yield part
        yield memtable
