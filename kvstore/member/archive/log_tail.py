"""Reads the committed entries of a write-ahead log that another process writes."""

import os
from contextlib import closing
from typing import Final

from kvstore.member.wal.format import (
    ENTRY,
    ENTRY_ID,
    PREAMBLE,
    RECORD,
    SNAPSHOT,
    DecodeError,
    SegmentHeader,
    decode_frame,
    decode_preamble,
    decode_records,
    split_records,
)
from kvstore.member.wal.reading import FrameReader
from raft import Entry

_FIRST_FRAME_BYTES: Final = 64 << 10


class LogGap(Exception):
    """The log does not contain the next entries, for example because they were trimmed."""


def read_log(directory: str, after: int, last: int, term: int) -> list[Entry] | None:
    """Returns the entries after index `after` up to index `last`, or None if the log does not have `last` with this
    term. Raises LogGap."""
    with closing(LogTail(directory, after)) as tail:
        return tail.take(last, term)


class LogTail:
    """Follows a write-ahead log and returns its committed entries in order.

    An uncommitted entry may be replaced by an entry with the same index later in the log. The caller therefore names an
    entry that it knows to be committed, by index and term, and reading stops there. All entries before a committed
    entry are committed too."""

    def __init__(self, directory: str, last: int) -> None:
        """`last` is the index before the first entry to read. Raises LogGap."""
        self.last = last
        self._directory = directory
        self._descriptor = -1
        self._pending: list[tuple[int, bytes]] = []
        """The term and record of each entry after `last` that has been read so far."""
        self._gap: LogGap | None = None
        names = sorted((name for name in os.listdir(directory) if name.endswith(".wal")), reverse=True)
        for name in names:
            header = self._open_segment(int(name[:16], 16))
            if header is not None and header.base_index <= last:
                return
        self.close()
        raise LogGap(f"the log does not reach back to entry {last + 1}")

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def take(self, index: int, term: int) -> list[Entry] | None:
        """Returns the entries up to the committed one with this index and term, or None if the log does not have them
        all yet. Raises LogGap if entries are missing, and then raises it on every later call too."""
        count = max(0, index - self.last)
        while count and self._pending_term(count - 1) != term:
            if not self._read_frames():
                return None
        taken_records, self._pending = self._pending[:count], self._pending[count:]
        self.last += count
        return [
            entry
            for _, record in taken_records
            for entry in decode_records(record)
            if isinstance(entry, Entry)
        ]

    def _pending_term(self, position: int) -> int | None:
        """Returns the term of the pending entry at this position, or None if that entry has not been read yet."""
        if position >= len(self._pending):
            return None
        term, _ = self._pending[position]
        return term

    def _open_segment(self, sequence: int) -> SegmentHeader | None:
        """Opens a segment and returns its header, or None if the segment does not exist or was just deleted."""
        try:
            handle = os.open(self._path(sequence), os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            return None
        self.close()
        self._descriptor, self._sequence = handle, sequence
        data = os.pread(handle, _FIRST_FRAME_BYTES, 0)
        try:
            _, salt = decode_preamble(data)
            first = decode_frame(data, PREAMBLE.size, number=None, chain=0, salt=salt)
        except DecodeError:
            return None
        self._frames = FrameReader(
            lambda offset, size: os.pread(handle, size, offset),
            first.end,
            first.number + 1,
            first.chain,
            salt,
        )
        header = first.records[0]
        return header if isinstance(header, SegmentHeader) else None

    def _read_frames(self) -> bool:
        """Reads some more frames. Returns False if there are none yet."""
        if self._gap is not None:
            raise self._gap
        # A segment is created only when the previous one is complete, and the last segment is never deleted. This
        # segment is therefore the last one if it exists and its successor does not.
        path, next_path = self._path(self._sequence), self._path(self._sequence + 1)
        is_last = os.path.exists(path) and not os.path.exists(next_path)
        frames = self._frames.read()
        for frame in frames:
            for kind, start, end in split_records(frame.payload):
                if kind == ENTRY:
                    index, term = ENTRY_ID.unpack_from(frame.payload, start)
                    self._add(index, term, frame.payload[start - RECORD.size : end])
                elif kind == SNAPSHOT:  # The log restarts after the snapshot.
                    self._pending.clear()
        if frames or is_last:
            return bool(frames)
        if self._open_segment(self._sequence + 1) is None:
            raise LogGap(f"the log does not have entry {self.last + 1} any more")
        return True

    def _path(self, sequence: int) -> str:
        return os.path.join(self._directory, f"{sequence:016x}.wal")

    def _add(self, index: int, term: int, record: bytes) -> None:
        """Adds a pending entry, which replaces any with the same or a higher index. Raises LogGap."""
        at = index - self.last - 1
        if at > len(self._pending):
            self._gap = LogGap(f"the log continues with entry {index} after {self.last + len(self._pending)}")
            raise self._gap
        del self._pending[max(0, at) :]
        if at >= 0:
            self._pending.append((term, record))
