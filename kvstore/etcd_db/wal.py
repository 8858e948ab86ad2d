"""Reads etcd's write-ahead log (etcd 3.4 to 3.7).

    file  := frame * | zeros up to the preallocated size     named SEQUENCE-INDEX.wal, both 16 hexadecimal digits
    frame := length i64 | Record | padding                                                       (little-endian)

The low 56 bits of a length are the size of the record. If the highest bit is set, the lowest three bits of the top
byte are the number of padding bytes after the record. A record's crc is the CRC-32C of the data of all records so far,
including its own. Each file begins with a record of type CHECKSUM, which repeats the last crc of the previous file.

The last file may end with an incomplete record, if etcd was killed while writing it or is still writing it.
That write was never acknowledged.
"""

import mmap
import os
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

import google_crc32c
from google.protobuf.message import DecodeError

from kvstore.pb.etcdlog_pb2 import Entry, Metadata, Record, SnapshotMark

METADATA, ENTRY, STATE, CHECKSUM, SNAPSHOT = 1, 2, 3, 4, 5  # types of records
REQUEST, CONF_CHANGE = 0, 1  # types of entries
ADD, REMOVE, UPDATE, ADD_LEARNER = range(4)  # types of membership changes
_NAME = re.compile(r"([0-9a-f]{16})-([0-9a-f]{16})\.wal")
_LENGTH_BYTES = 8
_LENGTH_MASK = (1 << 56) - 1
_SECTOR_BYTES = 512


class BadLog(ValueError):
    """The log is corrupt. The message gives the file and the position."""


class MissingEntries(BadLog):
    """The log lacks entries, because etcd has deleted them or has received a snapshot in their place."""


@dataclass
class Log:
    """The content of the log after an index."""

    metadata: Metadata = field(default_factory=Metadata)
    entries: list[Entry] = field(default_factory=list)  # without a gap


def segments(directory: str) -> list[tuple[str, int]]:
    """Returns (name, index of the first entry) for each log file, in order. The list is empty if there is no log."""
    try:
        names = sorted(os.listdir(directory))
    except FileNotFoundError, NotADirectoryError:
        return []
    return [(name, int(match[2], 16)) for name in names if (match := _NAME.fullmatch(name))]


def read(directory: str, after: int, wanted: Callable[[Entry], object] = lambda entry: True) -> Log:
    """Reads the entries after index `after`. Entries for which `wanted` returns false are returned without their data,
    to save memory. Raises BadLog if the log is corrupt or no longer contains all entries after `after`."""
    log, term = Log(), 0  # `term` is the term of the entry at index `after`
    try:
        for record in LogReader(directory, after).records():
            if record.type == ENTRY:
                entry = Entry.FromString(record.data)
                term = entry.term if entry.index == after else term
                add(log.entries, entry, after, wanted)
            elif record.type == SNAPSHOT:
                snapshot_record = SnapshotMark.FromString(record.data)
                if snapshot_record.index == after and term not in (0, snapshot_record.term):
                    log.entries.clear()  # a snapshot from the leader has replaced an uncommitted tail
            elif record.type == METADATA:
                log.metadata = Metadata.FromString(record.data)
    except DecodeError as error:
        raise BadLog(f"{directory}: cannot parse a record: {error}") from None
    if log.entries and log.entries[0].index != after + 1:
        raise MissingEntries(f"{directory}: entries {after + 1} to {log.entries[0].index - 1} are missing")
    return log


def add(
    entries: list[Entry], entry: Entry, after: int, wanted: Callable[[Entry], object] = lambda entry: True
) -> None:
    """Adds `entry` to `entries`. An existing entry with the same index is removed first, along with all later entries.
    An entry at or before index `after` is not added, but it replaces all of `entries`. Raises BadLog."""
    if entry.index <= after:
        entries.clear()
        return
    if entries:
        position = entry.index - entries[0].index
        if position > len(entries):
            raise MissingEntries(f"entry {entry.index} follows entry {entries[-1].index}")
        del entries[max(position, 0) :]
    if not wanted(entry):
        entry.data = b""
    entries.append(entry)


class LogReader:
    """Reads records in order, starting with the file that contains the entry after index `after`. Raises BadLog."""

    def __init__(self, directory: str, after: int) -> None:
        files = segments(directory)
        if not files:
            raise BadLog(f"{directory} has no write-ahead log of etcd")
        self._directory = directory
        self._name = next((name for name, index in reversed(files) if index <= after + 1), files[0][0])
        self._offset = 0  # the offset of the next record in this file
        self._crc = 0

    def records(self, *, is_growing: bool = False) -> Iterator[Record]:
        """Yields the records added since the last call. `is_growing` means that etcd is still writing the log, so the
        last record may be temporarily unreadable."""
        while True:
            names = [name for name, _ in segments(self._directory)]
            if self._name not in names:
                raise BadLog(f"{self._directory}: {self._name} was deleted")
            later_names = names[names.index(self._name) + 1 :]
            path = os.path.join(self._directory, self._name)
            with open(path, "rb") as file:
                if os.fstat(file.fileno()).st_size:
                    with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
                        yield from self._in_file(path, data, is_last=not later_names, is_growing=is_growing)
            if not later_names:
                return
            self._name, self._offset = later_names[0], 0

    def _in_file(self, path: str, data: mmap.mmap, *, is_last: bool, is_growing: bool) -> Iterator[Record]:
        """Yields the records of one file. If a file other than the last is truncated, the checksum at the start of the
        next file reveals the truncation."""
        while frame := _frame_at(data, self._offset):
            begin, end, padded_end = frame
            try:
                record = Record.FromString(data[begin:end])
            except DecodeError:
                record = Record()
            is_checksum = record.type == CHECKSUM
            if is_checksum and self._crc and record.crc != self._crc:
                raise BadLog(f"{path} does not follow the file before it")
            crc = record.crc if is_checksum else google_crc32c.extend(self._crc, record.data)
            if not record.type or crc != record.crc:
                if is_last and (is_growing or _is_torn(data, begin, padded_end)):
                    return
                raise BadLog(f"{path}: the record at byte {begin} fails its checksum")
            self._crc, self._offset = crc, padded_end
            if not is_checksum:
                yield record


def _frame_at(data: mmap.mmap, offset: int) -> tuple[int, int, int] | None:
    """Returns (start, end, end including padding) of the record whose frame begins at `offset`, or None at
    the end of the log."""
    length = int.from_bytes(data[offset : offset + _LENGTH_BYTES], "little")
    begin = offset + _LENGTH_BYTES
    end = begin + (length & _LENGTH_MASK)
    padded_end = end + (length >> 56 & 7 if length >> 63 else 0)
    return (begin, end, padded_end) if length and padded_end <= len(data) else None


def _is_torn(data: mmap.mmap, begin: int, end: int) -> bool:
    """Returns whether a record is incomplete because etcd was killed, which leaves at least one sector all zeros."""
    while begin < end:
        sector_end = min(begin - begin % _SECTOR_BYTES + _SECTOR_BYTES, end)
        if not data[begin:sector_end].strip(b"\0"):
            return True
        begin = sector_end
    return False
