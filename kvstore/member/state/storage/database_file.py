"""The database as a file: copies it, replaces it, and tracks whether it can be trusted."""

import os
import threading
from collections.abc import Callable
from typing import Final

from kvstore.member.state.encoding.records import ALARMS
from kvstore.member.state.meters import StateMeter
from kvstore.member.state.storage import snapshot, tables
from kvstore.member.state.storage.backend import DATABASE
from kvstore.member.state.storage.flusher import Replacement, Storage
from kvstore.member.state.storage.process import META_BYTES
from kvstore.pb.etcdserverpb_pb2 import AlarmType

REPLACED: Final = ".damaged"
"""The filename suffix of a corrupt database that is kept after a repair."""


def stored_conf(directory: str) -> bytes:
    """Returns the Raft configuration in a directory's database, or b"" if there is none. Opens the database read-only.

    A member that was killed during its first start may have left an incomplete file, or a database without tables.
    Raises BadSnapshot."""
    path = os.path.join(directory, DATABASE)
    if not os.path.exists(path) or os.path.getsize(path) < META_BYTES:
        return b""
    try:
        return snapshot.read_conf(path)
    except snapshot.NoTables:
        return b""


def is_corrupt(directory: str, member_id: int) -> bool:
    """Returns whether the state in a directory is unreadable or has a CORRUPT alarm for the given member."""
    alarm_key = tables.ALARM.pack(AlarmType.CORRUPT, member_id)
    try:
        return snapshot.read_value(os.path.join(directory, DATABASE), ALARMS, alarm_key) is not None
    except snapshot.BadSnapshot:
        return True


class DatabaseFile:
    """The file operations on an open database. None of them changes the state in memory."""

    def __init__(self, directory: str, storage: Storage, meter: StateMeter) -> None:
        self.path = os.path.join(directory, DATABASE)
        self.on_suspicion: list[Callable[[], None]] = []
        """Called when another process or member suspects that the database is corrupt."""
        self._storage = storage
        self._meter = meter
        self._loaded_index = 0
        self._is_being_replaced = False
        # A late confirmation must never apply to the next copy.
        self._confirmation_lock = threading.Lock()

    def loaded(self, index: int) -> None:
        """Records that the state machine has loaded this file, whose last entry is `index`."""
        self._loaded_index, self._is_being_replaced = index, False

    def report_suspicion(self) -> None:
        """Requests a full check, because another process or member suspects that the database is corrupt."""
        for listener in self.on_suspicion:
            listener()

    def snapshot_to(self, path: str) -> tuple[int, int, int]:
        """Writes a consistent copy of the database to a new file and returns its (index, term, revision).
        Blocks, but may be called in a thread, where it does not delay writes."""
        with self._storage.map_lock:
            began = self._meter.clock()
            applied_position = snapshot.write(self._storage.reader.env, path)
            self._meter.snapshot_seconds.observe(self._meter.clock() - began)
            return applied_position

    def open_snapshot(self, path: str) -> Replacement:
        """Prepares for StateMachine.switch_to(): durably replaces the database file with a snapshot, and opens it.
        Reads may continue, but no entry may be applied until the switch. Blocks, but may be called in a thread. Raises
        BadSnapshot or UnknownState."""
        with self._confirmation_lock:
            self._is_being_replaced = True
        return self._storage.replace(path)

    def open_defragmented(self, path: str, durable_index: int) -> Replacement:
        """Prepares for StateMachine.switch_to_defragmented(): durably replaces the database file with a copy of itself,
        and opens that copy. Flushes must have been suspended at `durable_index` before the copy was made; entries may
        be applied meanwhile. Blocks, but may be called in a thread."""
        copied_index = snapshot.read_applied(path).entry_index
        assert copied_index == durable_index, f"a copy at {copied_index}, not {durable_index}"
        return self._storage.replace(path, is_copy=False)

    @property
    def is_unconfirmed_copy(self) -> bool:
        """Whether the database was copied from another member, and has not been compared with a quorum since."""
        return os.path.exists(self.path + snapshot.UNCONFIRMED)

    def confirm_copy(self, index: int) -> None:
        """Records that the state at `index` matched the state of a quorum. Does nothing if a snapshot has replaced that
        state since. Blocks, but may be called in a thread."""
        with self._confirmation_lock:
            # loaded() sets the index before it clears the flag, so the flag must be read first.
            if not self._is_being_replaced and index >= self._loaded_index and self.is_unconfirmed_copy:
                os.unlink(self.path + snapshot.UNCONFIRMED)

    @property
    def replaced_at(self) -> float:
        """The Unix time at which the retained corrupt database was replaced, or 0 if there is no such file."""
        try:
            return os.stat(self.path + REPLACED).st_ctime
        except FileNotFoundError:
            return 0.0

    @property
    def reader_count(self) -> int:
        """Open read transactions, including those of other processes."""
        return int(self._storage.reader.env.info()["num_readers"])

    def release_dead_readers(self) -> None:
        """Call this after another process that read the database was killed, so that LMDB can reuse the pages that the
        process had pinned."""
        self._storage.reader.env.reader_check()
