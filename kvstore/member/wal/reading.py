"""Reads the write-ahead log. The class Replay reads the entire log when a member starts. The function read_entries()
reads entries that a follower needs and that are no longer in memory, while the log is being written.

A frame is the unit of writing, and its chain value is a CRC that also covers the earlier frames of its segment. A mark
is an item of a sparse index that locates entries in the segment files. format.py defines them."""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from kvstore.member.wal.disk import Disk
from kvstore.member.wal.format import (
    HEADER,
    PREAMBLE,
    Boot,
    DecodeError,
    Frame,
    Mark,
    Marks,
    Record,
    SegmentHeader,
    WalCorrupt,
    WalMetadata,
    decode_frame,
    decode_preamble,
    find_later_frame,
    size_of_frame,
)
from raft import ConfState, Entry, HardState, SnapshotMeta, StoredEntries, Terms

READ_BYTES: Final = 1 << 20


@dataclass(slots=True)
class Recovered:
    """The state that a log holds."""

    metadata: WalMetadata
    incarnation: int
    hard_state: HardState
    conf_state: ConfState  # the configuration at bootstrap; later changes are log entries
    snapshot: SnapshotMeta | None  # the last installed snapshot
    base_index: int  # the index that precedes the log's first entry
    base_term: int
    entries: list[Entry]  # consecutive entries
    # The terms of the entries that precede `entries` and were not loaded into memory.
    terms_on_disk: Terms = field(default_factory=Terms)

    @property
    def last_index(self) -> int:
        return self.entries[-1].index if self.entries else max(self.base_index, self.terms_on_disk.last_index)

    @property
    def last_term(self) -> int:
        term = self.term(self.last_index)
        assert term is not None, f"the log ends at {self.last_index}"
        return term

    def term(self, index: int) -> int | None:
        """Returns the term of the entry at `index`, or None if the entry is not in the log."""
        if index == self.base_index:
            return self.base_term
        if self.base_index < index <= self.terms_on_disk.last_index:
            return self.terms_on_disk.at(index)
        at = index - max(self.base_index, self.terms_on_disk.last_index) - 1
        return self.entries[at].term if 0 <= at < len(self.entries) else None


def header_records(state: Recovered, header: SegmentHeader) -> list[Record]:
    """Returns the records of a segment's first frame: everything earlier segments hold, except entries."""
    records: list[Record] = [
        header,
        state.metadata,
        Boot(state.incarnation),
        state.hard_state,
        state.conf_state,
    ]
    return records if state.snapshot is None else [*records, state.snapshot]


class Replay:
    """Rebuilds the state from the segments, which are read oldest first.

    Frame k+1 is written only after frame k was synced. So if frame k is corrupt and any later frame is valid,
    acknowledged data was lost, and WalCorrupt is raised. If no later frame is valid, a crash interrupted the last
    flush, which was never acknowledged. Before it writes anything, the caller then zeroes `torn_bytes` bytes at offset
    `end`. A segment gets its name only when its first frame is on disk, so a first frame is never torn.
    """

    def __init__(self, applied: int = 0, marks: Marks | None = None) -> None:
        """Entries up to `applied` are not kept in memory."""
        self.marks = marks or Marks()  # the index in which read_entries() later finds where to start reading
        self._applied = applied
        self.state: Recovered | None = None
        self.number = 0  # the number of the next frame
        self.chain = 0  # the chained CRC of the last frame
        self.end = 0  # offset after the last frame, in the last segment read
        self.torn_bytes = 0
        self.highest_index = 0  # the highest index in the last segment read, including replaced entries
        self._sequence = 0
        self._salt = 0
        self._tail_error: WalCorrupt | None = None  # for an invalid frame that ends the last segment read

    def read_segment(self, path: str, sequence: int, data: bytes, *, last: bool) -> None:
        self.highest_index = 0
        self._read_first_frame(path, sequence, data)
        # Read until only zeros remain. The next header is tested first, because finding the start of the trailing zeros
        # with a backward search would take longer than the rest of the replay.
        while any(data[self.end : self.end + HEADER.size]) or data.count(0, self.end) < len(data) - self.end:
            try:
                frame = decode_frame(data, self.end, number=self.number, chain=self.chain, salt=self._salt)
            except DecodeError as error:
                self._end_at_invalid_frame(path, data, error, last=last)
                self.torn_bytes = len(data.rstrip(b"\x00")) - self.end
                return
            try:
                self._apply(frame.records)
            except DecodeError as error:
                raise WalCorrupt(path, self.end, str(error)) from None
            first = min((record.index for record in frame.records if isinstance(record, Entry)), default=0)
            if first:
                self.marks.add(first, path, self.end, self.number, self.chain)
            self.number, self.chain, self.end = frame.number + 1, frame.chain, frame.end

    def finish(self, path: str) -> Recovered:
        """Returns the state after the last segment."""
        if self.state is None:
            raise WalCorrupt(path, 0, "there is no segment")
        commit, last_index = self.state.hard_state.commit, self.state.last_index
        if commit > last_index:
            raise WalCorrupt(
                path, self.end, f"entry {commit} was committed, but the log ends at {last_index}"
            )
        return self.state

    def _read_first_frame(self, path: str, sequence: int, data: bytes) -> None:
        """Reads a segment's first frame, and checks that the segment is the successor of the previous segment."""
        if self.state is not None and sequence != self._sequence + 1:
            raise WalCorrupt(path, 0, f"segment {sequence} follows segment {self._sequence}")
        offset = 0
        try:
            stored_sequence, salt = decode_preamble(data)
            if stored_sequence != sequence:
                raise DecodeError(f"segment {stored_sequence} has the file name of segment {sequence}")
            offset = PREAMBLE.size
            number = None if self.state is None else self.number
            frame = decode_frame(data, offset, number=number, chain=0, salt=salt)
            self._apply_header(frame.records, sequence, len(data))
        except DecodeError as error:
            # If the previous segment ended in an invalid frame, report that frame, which was synced before this segment
            # began.
            raise (self._tail_error or WalCorrupt(path, offset, str(error))) from None
        self._sequence, self._salt, self._tail_error, self.torn_bytes = sequence, salt, None, 0
        self.number, self.chain, self.end = frame.number + 1, frame.chain, frame.end

    def _apply_header(self, records: list[Record], sequence: int, size: int) -> None:
        """Checks the records of a segment's first frame (see header_records()). Raises DecodeError."""
        if len(records) not in (5, 6):  # the sixth record, a snapshot, is optional
            raise DecodeError("not a segment's first frame")
        header, metadata, boot, hard_state, conf_state, *rest = records
        snapshot = rest[0] if rest else None
        if not (
            isinstance(header, SegmentHeader) and isinstance(metadata, WalMetadata) and isinstance(boot, Boot)
        ):
            raise DecodeError("not a segment's first frame")
        if not (isinstance(hard_state, HardState) and isinstance(conf_state, ConfState)):
            raise DecodeError("not a segment's first frame")
        if not isinstance(snapshot, SnapshotMeta | None):
            raise DecodeError("not a segment's first frame")
        if header.sequence != sequence or header.size_bytes != size:
            raise DecodeError(
                f"segment {header.sequence} of {header.size_bytes} bytes, found {sequence} of {size}"
            )
        base = header.base_index, header.base_term
        if self.state is None:
            self.state = Recovered(
                metadata, boot.incarnation, hard_state, conf_state, snapshot, *base, entries=[]
            )
            return
        expected = header_records(self.state, header)
        if (
            header.chain != self.chain
            or base != (self.state.last_index, self.state.last_term)
            or expected != records
        ):
            raise DecodeError("the segment does not continue the one before")

    def _end_at_invalid_frame(self, path: str, data: bytes, error: DecodeError, *, last: bool) -> None:
        """Handles an invalid frame. In the last segment, raises WalCorrupt if a later frame exists. If the segment is
        not the last, the next segment's header decides whether data was lost."""
        self._tail_error = WalCorrupt(path, self.end, str(error))
        if last:
            later = find_later_frame(data, self.end, number=self.number, salt=self._salt)
            if later is not None:
                raise WalCorrupt(path, self.end, f"{error}; the frame at byte {later} was written after it")

    def _apply(self, records: list[Record]) -> None:
        state = self.state
        assert state is not None, "a frame before the first segment's header"
        for record in records:
            if isinstance(record, Entry):
                self._apply_entry(state, record)
            elif isinstance(record, HardState):
                state.hard_state = record
            elif isinstance(record, SnapshotMeta):
                state.snapshot = record
                state.base_index, state.base_term, state.entries = record.index, record.term, []
                state.terms_on_disk = Terms()
                self.marks.clear()
            elif isinstance(record, Boot):
                state.incarnation = record.incarnation
            else:
                raise DecodeError(f"a {type(record).__name__} record outside a segment's first frame")

    def _apply_entry(self, state: Recovered, entry: Entry) -> None:
        """Appends an entry. Existing entries with the same or a higher index are dropped, because they came from
        another leader and were never committed."""
        index, entries, terms_on_disk = entry.index, state.entries, state.terms_on_disk
        self.highest_index = max(self.highest_index, index)
        last = state.last_index
        if index > last + 1:
            raise DecodeError(f"entry {index} follows {last}")
        if index <= state.base_index:
            if index == 0 or (state.snapshot is not None and index <= state.snapshot.index):
                raise DecodeError(f"entry {index} is before the start of the log at {state.base_index}")
            # This entry overwrote an uncommitted entry with the same index, in an older segment that has since been
            # deleted. A segment is deleted only after the state machine has applied every index in it. The state
            # machine is therefore past this index, and the log can start after this entry.
            entries.clear()
            state.terms_on_disk = Terms()
            state.base_index, state.base_term = index, entry.term
            return
        if index <= last:
            del entries[max(0, index - 1 - max(state.base_index, terms_on_disk.last_index)) :]
            terms_on_disk.truncate_to(index - 1)
        if index <= self._applied:
            terms_on_disk.add(index, entry.term)
        else:
            entries.append(entry)


class FrameReader:
    """Reads frames in order. The log may be written concurrently."""

    def __init__(
        self, read: Callable[[int, int], bytes], offset: int, number: int, chain: int, salt: int
    ) -> None:
        """`read(offset, size)` reads from the file, and returns fewer bytes at the end of the file. The first frame is
        at `offset` and has the number `number`. `chain` is the chain value of the frame before it."""
        self._read = read
        self._offset = offset
        self._number = number
        self._chain = chain
        self._salt = salt

    def read(self) -> list[Frame]:
        """Returns about READ_BYTES of the next frames, or an empty list if no complete frame has been written yet."""
        data = self._read(self._offset, READ_BYTES)
        needed = size_of_frame(data, 0, self._salt)
        if needed > len(data):
            data = self._read(self._offset, needed)
        frames, at = list[Frame](), 0
        with contextlib.suppress(DecodeError):
            while True:
                frame = decode_frame(data, at, number=self._number, chain=self._chain, salt=self._salt)
                frames.append(frame)
                self._number, self._chain, at = frame.number + 1, frame.chain, frame.end
        self._offset += at
        return frames


def read_entries(disk: Disk, mark: Mark, salt: int, wanted: StoredEntries) -> list[Entry]:
    """Returns the first entries of `wanted`, about READ_BYTES in total, from the file of `mark`. The result is empty if
    the file does not contain them. Raises OSError."""
    entries, size = list[Entry](), 0
    handle = disk.open(mark.path)
    try:
        reader = FrameReader(
            lambda offset, size: disk.read(handle, offset=offset, size=size),
            mark.offset,
            mark.number,
            mark.chain,
            salt,
        )
        while frames := reader.read():
            for record in [record for frame in frames for record in frame.records]:
                if isinstance(record, Entry) and record.term == wanted.term:
                    if wanted.first <= record.index <= wanted.last and size < READ_BYTES:
                        entries.append(record)
                        size += len(record.data)
            if entries and (entries[-1].index == wanted.last or size >= READ_BYTES):
                break
    finally:
        disk.close(handle)
    return entries
