"""The write-ahead log: preallocated segments of CRC-chained frames. A frame is the unit of writing, and costs one write
and one fdatasync. Its chain value is a CRC that also covers the earlier frames of its segment (format.py).

Invariants
1. Frame k+1 is written only after frame k was synced. So if frame k is corrupt and a later frame is valid,
   acknowledged data was lost: WalCorrupt is raised, and nothing is truncated. If no later frame is valid, a crash
   interrupted the last flush, which was never acknowledged. That torn frame is overwritten with zeros.
2. A segment is created atomically: temporary name, fsync, rename, fsync of the directory. So only the last
   segment can hold a torn frame, and a segment's first frame is never torn.
3. The first frame of a segment repeats the member's state (metadata, incarnation, hard state, snapshot, first
   configuration), so any number of the oldest segments can be deleted.
4. After a failed write or sync nothing is written again, because a later fsync would succeed without the lost
   data: every further call raises WalFailed.

One thread at a time may use a Wal. A Wal does not know which entries are committed or applied.
"""

import os
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from kvstore.member.wal.disk import Disk
from kvstore.member.wal.format import (
    PREAMBLE,
    Boot,
    Marks,
    SegmentHeader,
    WalCorrupt,
    WalError,
    WalMetadata,
    encode_entries,
    encode_frame,
    encode_preamble,
    encode_record,
    frame_size,
    salt_of,
)
from kvstore.member.wal.reading import Recovered, Replay, header_records, read_entries
from raft.log import Entry, HardState, Terms
from raft.types import ConfState, SnapshotMeta, StoredEntries

__all__ = ["Batch", "Recovered", "Wal", "WalCorrupt", "WalError", "WalFailed", "WalLocked", "WalMetadata"]

SEGMENT_BYTES: Final = 16 << 20
TRUNCATE_STEP_BYTES: Final = 1 << 20
_MARKS_PER_SEGMENT: Final = 64
"""A mark records the file position of an entry, so that a read need not scan the entire segment (see Marks)."""
_SEGMENT_NAME: Final = re.compile(r"[0-9a-f]{16}\.wal")
_LEFTOVER_NAME: Final = re.compile(r"[0-9a-f]{16}\.wal\.tmp")


class WalFailed(WalError):
    """A write or sync failed. It may or may not have reached the disk, so the member must stop."""

    def __init__(self, path: str, error: BaseException) -> None:
        super().__init__(f"write-ahead log failed: {path}: {error}")
        self.error = error


class WalLocked(WalError):
    def __init__(self, directory: str) -> None:
        super().__init__(f"another process uses the write-ahead log in {directory}")


class Batch:
    """The content of one frame, collected from one or more submissions in their order."""

    __slots__ = ("hard_state", "parts", "size", "spans")

    def __init__(self) -> None:
        self.hard_state: HardState | None = None
        self.parts: list[bytes] = []  # encoded records
        self.size = 0  # the total size of `parts`, in bytes
        # For each submission: its snapshot, the first and last index of its entries (0 if it has none), and the term of
        # its last entry.
        self.spans: list[tuple[SnapshotMeta | None, int, int, int]] = []

    def add(
        self, hard_state: HardState | None, snapshot: SnapshotMeta | None, entries: Sequence[Entry]
    ) -> None:
        """Adds the records of one raft.Ready. A snapshot restarts the log at its index, so `entries` follow that
        index."""
        if hard_state is not None:
            self.hard_state = hard_state
        if snapshot is None and not entries:
            return
        parts = [] if snapshot is None else [encode_record(snapshot)]
        if entries:
            parts += encode_entries(entries)
            self.spans.append((snapshot, entries[0].index, entries[-1].index, entries[-1].term))
        else:
            self.spans.append((snapshot, 0, 0, 0))
        self.parts += parts
        self.size += sum(map(len, parts))

    def extend(self, other: Batch) -> None:
        if other.hard_state is not None:
            self.hard_state = other.hard_state
        self.parts += other.parts
        self.spans += other.spans
        self.size += other.size


@dataclass(slots=True)
class _SegmentFile:
    path: str
    sequence: int
    highest_index: int = 0  # the highest index of any entry ever written to this file


class Wal:
    """Appends frames to the segment files, starts new segments and releases (removes) old ones. Construct it with
    create() or open().

    A method that writes either returns with its data durable or raises WalFailed."""

    def __init__(self, directory: str, disk: Disk, segment_bytes: int, state: Recovered) -> None:
        self.directory = directory
        self.sealed = True  # True if the last frame holds no acknowledged data; see seal()
        self._disk = disk
        self._segment_bytes = segment_bytes
        # The state written so far. In a Recovered, base_index and base_term identify the entry that precedes `entries`.
        # This copy keeps `entries` empty, so its base is the log's last entry.
        self._state = replace(
            state, base_index=state.last_index, base_term=state.last_term, entries=[], terms_on_disk=Terms()
        )
        self._salt = salt_of(state.metadata)
        self._files: list[_SegmentFile] = []  # oldest first; the last one is written to
        self._released_paths: list[str] = []  # paths of released segments that still take disk space
        self._handle = -1  # the open file of the last segment
        self._lock = -1  # the handle that holds the directory's lock
        self._offset = 0  # the position of the next frame in the last segment
        self._capacity = 0  # the size of the last segment, in bytes
        self._next_frame_number = 1
        self._chain = 0  # the chained CRC of the last frame
        self._failure: WalFailed | None = None
        self.written_bytes = 0
        self.marks = Marks(segment_bytes // _MARKS_PER_SEGMENT)

    @staticmethod
    def exists(directory: str, disk: Disk) -> bool:
        """Whether the directory holds a complete log."""
        return disk.exists(directory) and bool(_segments(directory, disk))

    @classmethod
    def create(
        cls,
        directory: str,
        metadata: WalMetadata,
        conf_state: ConfState,
        disk: Disk,
        segment_bytes: int = SEGMENT_BYTES,
    ) -> Wal:
        """Creates a log with incarnation 1. A crash during this call leaves no log, so exists() returns False."""
        state = Recovered(metadata, 1, HardState(), conf_state, None, base_index=0, base_term=0, entries=[])
        wal = cls(directory, disk, segment_bytes, state)
        try:
            if cls.exists(directory, disk):
                raise WalError(f"there is a write-ahead log in {directory} already")
            disk.make_directory(directory)
            wal._lock = _lock(directory, disk)
            wal._remove_leftovers()
            wal._start_segment(0)
        except BaseException as error:
            wal._close_files()
            if isinstance(error, OSError):
                raise WalFailed(directory, error) from error
            raise
        return wal

    @classmethod
    def open(
        cls, directory: str, disk: Disk, segment_bytes: int = SEGMENT_BYTES, *, applied: int = 0
    ) -> tuple[Wal, Recovered]:
        """Reads the whole log, zeroes a torn last frame, and records this start under the next incarnation. Entries up
        to `applied` are not kept in memory. Raises WalCorrupt, WalFailed or WalLocked."""
        lock = -1
        try:
            lock = _lock(directory, disk)
            replay, files = Replay(applied, Marks(segment_bytes // _MARKS_PER_SEGMENT)), list[_SegmentFile]()
            segments = _segments(directory, disk)
            for name in segments:
                path, sequence = os.path.join(directory, name), int(name.removesuffix(".wal"), 16)
                replay.read_segment(path, sequence, read_file(path, disk), last=name == segments[-1])
                files.append(_SegmentFile(path, sequence, replay.highest_index))
            state = replay.finish(files[-1].path if files else directory)
            wal = cls(directory, disk, segment_bytes, state)
            wal._resume(replay, files)
        except BaseException as error:
            if lock >= 0:
                disk.close(lock)
            if isinstance(error, OSError):
                raise WalFailed(directory, error) from error
            raise
        wal._lock = lock
        state.incarnation = wal.incarnation
        return wal, state

    @property
    def metadata(self) -> WalMetadata:
        return self._state.metadata

    @property
    def incarnation(self) -> int:
        return self._state.incarnation

    def read(self, wanted: StoredEntries) -> Callable[[], list[Entry]]:
        """Returns a function that reads the entries with read_entries(). Any thread may call the function."""
        mark, disk, salt = self.marks.find(wanted.first), self._disk, self._salt
        return lambda: read_entries(disk, mark, salt, wanted) if mark is not None else []

    @property
    def last_index(self) -> int:
        return self._state.base_index  # _state holds no entries, so its base is the last entry

    @property
    def free_bytes(self) -> int:
        """Bytes left in the last segment. A larger frame starts a new segment."""
        return self._capacity - self._offset

    def append(self, batch: Batch) -> None:
        """Writes the batch as one frame, so its entries and its hard state become durable together or not at all."""
        state = self._state
        hard_state_record = encode_record(batch.hard_state) if batch.hard_state is not None else b""
        last_index, last_term, highest_index, first_index = state.base_index, state.base_term, 0, 0
        for snapshot, first, last, term in batch.spans:
            if snapshot is not None:
                last_index, last_term = snapshot.index, snapshot.term
                self.marks.clear()
            if first:
                assert 0 < first <= last_index + 1, f"entry {first} cannot follow {last_index}@{last_term}"
                last_index, last_term = last, term
                highest_index = max(highest_index, last)
                first_index = min(first_index or first, first)
        self._write(b"".join([hard_state_record, *batch.parts]), first_index)
        state.base_index, state.base_term = last_index, last_term
        state.hard_state = batch.hard_state or state.hard_state
        for snapshot, _, _, _ in batch.spans:
            state.snapshot = snapshot or state.snapshot
        self._files[-1].highest_index = max(self._files[-1].highest_index, highest_index)
        self.sealed = False

    def seal(self, hard_state: HardState | None = None) -> None:
        """Writes one more frame, so that the acknowledged data is no longer in the last frame. Corruption of the last
        frame would be mistaken for a torn flush (invariant 1). The new frame has no such protection itself, so
        `hard_state` must be safe to lose."""
        if self.sealed and hard_state is None:
            return
        self._write(b"" if hard_state is None else encode_record(hard_state))
        self._state.hard_state = hard_state or self._state.hard_state
        self.sealed = True

    def release(self, index: int, limit: int = 1 << 32) -> int:
        """Removes up to `limit` of the oldest segments that hold no entry above `index`, but never the last segment.

        Returns the number of segments removed. free_space_step() frees their disk space. The directory is synced after
        each removal, oldest first, so that a crash never leaves a gap between segments."""
        count = 0
        while count < limit and len(self._files) > 1 and self._files[0].highest_index <= index:
            if self._failure is not None:
                raise self._failure
            try:
                released_path = self._files[0].path + ".tmp"
                self._disk.rename(self._files[0].path, released_path)
                self._disk.fsync_directory(self.directory)
            except OSError as error:
                raise self._fail(error) from error
            self.marks.remove_file(self._files[0].path)
            del self._files[0]
            self._released_paths.append(released_path)
            count += 1
        return count

    @property
    def has_space_to_free(self) -> bool:
        """Whether released segments still take space."""
        return bool(self._released_paths)

    def free_space_step(self) -> None:
        """Frees 1 MiB of the released segments. On ext4, deleting 16 MiB in one call takes 10 to 15 ms, and the slowest
        concurrent write takes 7 to 25 ms. With steps of 1 MiB, the slowest write takes 2 to 8 ms."""
        if self._failure is not None:
            raise self._failure
        disk, path = self._disk, self._released_paths[0]
        handle = -1
        try:
            remaining = disk.size(path) - TRUNCATE_STEP_BYTES
            if remaining <= 0:
                disk.unlink(path)
                del self._released_paths[0]
                return
            handle = disk.open(path)
            disk.truncate(handle, remaining)
        except OSError as error:
            raise self._fail(error) from error
        finally:
            if handle >= 0:
                disk.close(handle)

    def close(self, *, seal: bool = True) -> None:
        """Seals the log, unless the disk has failed, and closes its files. May be called more than once."""
        try:
            if self._failure is None and seal:
                self.seal()
        finally:
            self._close_files()
            self._failure = self._failure or WalFailed(self.directory, ValueError("closed"))

    # Writing

    def _fail(self, error: OSError) -> WalFailed:
        self._failure = WalFailed(self._files[-1].path if self._files else self.directory, error)
        return self._failure

    def _write(self, payload: bytes, first: int = 0) -> None:
        """Writes and syncs one frame. `first` is the lowest entry index in `payload`, or 0 if it has no entries."""
        if self._failure is not None:
            raise self._failure
        if self._offset + frame_size(len(payload)) > self._capacity:
            self._start_segment(frame_size(len(payload)))
        if first:
            self.marks.add(first, self._files[-1].path, self._offset, self._next_frame_number, self._chain)
        buffers, size, chain = encode_frame(
            payload, number=self._next_frame_number, chain=self._chain, salt=self._salt
        )
        try:
            self._disk.write_durably(self._handle, buffers, offset=self._offset)
        except OSError as error:
            raise self._fail(error) from error
        self._next_frame_number += 1
        self._chain = chain
        self._offset += size
        self.written_bytes += size

    def _start_segment(self, frame_bytes: int) -> None:
        """Starts the next segment, large enough for a frame of frame_bytes."""
        disk, state = self._disk, self._state
        sequence = self._files[-1].sequence + 1 if self._files else 1
        path = os.path.join(self.directory, f"{sequence:016x}.wal")
        header = SegmentHeader(sequence, 0, state.base_index, state.base_term, self._chain)
        payload_bytes = sum(len(encode_record(record)) for record in header_records(state, header))
        needed = PREAMBLE.size + frame_size(payload_bytes) + frame_bytes
        header = replace(header, size_bytes=max(self._segment_bytes, needed))
        payload = b"".join(map(encode_record, header_records(state, header)))
        buffers, size, chain = encode_frame(payload, number=self._next_frame_number, chain=0, salt=self._salt)
        handle = -1
        try:
            handle = disk.open(path + ".tmp", create=True)
            disk.preallocate(handle, header.size_bytes)
            disk.write(handle, [encode_preamble(sequence, self._salt), *buffers], offset=0)
            disk.fsync(handle)
            disk.rename(path + ".tmp", path)
            disk.fsync_directory(self.directory)
        except OSError as error:
            if handle >= 0:
                disk.close(handle)
            raise self._fail(error) from error
        if self._handle >= 0:
            disk.close(self._handle)
        self._handle, self._capacity, self._offset = handle, header.size_bytes, PREAMBLE.size + size
        self._files.append(_SegmentFile(path, sequence))
        self._next_frame_number += 1
        self._chain = chain
        self.sealed = True

    # Opening and closing

    def _remove_leftovers(self) -> None:
        for name in self._disk.list(self.directory):
            if _LEFTOVER_NAME.fullmatch(name):
                self._disk.unlink(os.path.join(self.directory, name))

    def _resume(self, replay: Replay, files: list[_SegmentFile]) -> None:
        """Prepares for appending after the last valid frame: zeroes a torn last frame, then writes this start's
        incarnation."""
        self._remove_leftovers()
        self._files, self.marks = files, replay.marks
        self._handle = self._disk.open(files[-1].path)
        self._capacity, self._offset = self._disk.size(files[-1].path), replay.end
        self._next_frame_number, self._chain = replay.number, replay.chain
        try:
            if replay.torn_bytes:
                self._disk.write_durably(self._handle, [bytes(replay.torn_bytes)], offset=replay.end)
            incarnation = self._state.incarnation + 1
            self._write(encode_record(Boot(incarnation)))
            self._state.incarnation = incarnation
            self.sealed = False
        except BaseException:
            self._close_files()
            raise

    def _close_files(self) -> None:
        for handle in (self._handle, self._lock):
            if handle >= 0:
                self._disk.close(handle)
        self._handle = self._lock = -1


def _segments(directory: str, disk: Disk) -> list[str]:
    return [name for name in disk.list(directory) if _SEGMENT_NAME.fullmatch(name)]


def read_file(path: str, disk: Disk) -> bytes:
    handle = disk.open(path)
    try:
        return disk.read(handle, offset=0, size=disk.size(path))
    finally:
        disk.close(handle)


def _lock(directory: str, disk: Disk) -> int:
    try:
        return disk.lock(directory)
    except BlockingIOError:
        raise WalLocked(directory) from None
