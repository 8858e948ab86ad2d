"""Log entries as they are archived: with a timestamp, and without login tokens. This module performs no I/O.

    record := index u64 | term u64 | kind u8 | time in ms u64 | uncertain u8 | length u32 | data        (big-endian)

A timestamp is never later than the moment at which the entry was committed. So every write that was acknowledged
before a given time precedes the first entry with a later timestamp. If that cannot be ensured, for example after a
clock jump, the entry is marked as uncertain. A time between the timestamp of an uncertain entry and that of its
predecessor cannot be mapped to a log position."""

import struct
import zlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from kvstore.member.archive.format import BLOCK_BYTES, Corrupt
from kvstore.member.archive.tracker import CLOCK_TOLERANCE_MS, Observation
from kvstore.member.commands import BATCH, NOTHING, Kind, decode_commands, decode_header, encode_batch
from kvstore.member.state.storage.change_log import at_ms_of
from kvstore.member.wal.format import DecodeError, decode_records
from raft import Entry, EntryKind

PROPOSAL_LEAD_MS: Final = CLOCK_TOLERANCE_MS // 2
"""How many ms an entry's proposal time may precede the interval in which the leader applied the entry (see
Observation). An earlier proposal time is not used, because the proposer's clock may be wrong."""
_RECORD: Final = struct.Struct(">QQBQ?I")


class Stamped(NamedTuple):
    """A log entry with its timestamp."""

    entry: Entry
    time_ms: int
    is_uncertain: bool = False


def prepare(entry: Entry) -> tuple[Entry, int | None]:
    """Returns the entry without login tokens, and the Unix time in ms at which it was proposed, if it has one.

    Tokens live only in the members' memory, so the stored state is the same without them."""
    if entry.kind == EntryKind.CONFIG or not entry.data:
        return entry, None
    commands = decode_commands(entry.data)
    proposed_ms = None
    if commands:
        last_kind, last_payload = commands[-1]
        if last_kind == Kind.AUTHORS:
            proposed_ms = at_ms_of(last_payload)
    if Kind.TOKEN_GRANT in [kind for kind, _ in commands]:
        entry = with_commands(
            entry, [NOTHING if kind == Kind.TOKEN_GRANT else (kind, payload) for kind, payload in commands]
        )
    return entry, proposed_ms


def witness(entries: Sequence[Entry]) -> str:
    """Returns a witness: a fingerprint of the last entry with data, by which two logs can be compared. Returns "" if no
    entry has data.

    Indexes and terms are not enough, because two copies of a data directory produce the same ones. The copies do not
    produce the same batch at the same millisecond, though. The witness reveals no keys or values, so it can be stored
    unencrypted."""
    for entry in reversed(entries):
        if entry.data:
            header_crc = zlib.crc32(entry.data[: BATCH.size])
            _, proposed_ms = prepare(entry)
            return f"{entry.index}/{entry.term}/{header_crc:x}/{proposed_ms}"
    return ""


def with_commands(entry: Entry, commands: Sequence[tuple[int, bytes]]) -> Entry:
    """Returns a copy of an entry whose batch holds other commands."""
    header = decode_header(entry.data)
    data = encode_batch(
        commands, origin=header.origin, incarnation=header.incarnation, sequence=header.sequence
    )
    return Entry(entry.index, entry.term, data)


class Stamper:
    """Assigns timestamps to consecutive entries.

    The proposal time in an entry is exact and survives restarts, but it comes from the clock of whichever member
    received the request. It is used only if it agrees with the leader's observation, or if the leader does not know
    when the entry was applied."""

    def __init__(self, time_ms: int, *, is_uncertain: bool = False) -> None:
        """`time_ms` is the last timestamp in the archive."""
        self._time_ms = time_ms
        self.is_uncertain = is_uncertain
        """Whether the clock jumped, or a write had no usable time, since the last timestamp."""

    def stamp(self, entries: Iterable[Entry], observation: Observation) -> Iterator[Stamped]:
        """Yields `entries` with timestamps. The leader applied them between its previous observation and
        `observation`."""
        for original_entry in entries:
            entry, proposed_ms = prepare(original_entry)
            # A clock jump caused by a change of leader does not affect entries from before the new leader's term.
            is_near_jump = observation.clock_jumped and entry.term == observation.term
            time_ms = None if is_near_jump else _time_of(proposed_ms, observation)
            if time_ms is None:
                self.is_uncertain |= is_near_jump or (bool(entry.data) and entry.kind != EntryKind.CONFIG)
                if self.is_uncertain and entry.index == observation.last and observation.revision:
                    # Use the latest possible apply time, so that later times still identify a log position.
                    time_ms = observation.time_ms
            if time_ms is None:
                yield Stamped(entry, self._time_ms)
            else:
                yield Stamped(entry, time_ms, self.is_uncertain)
                self._time_ms, self.is_uncertain = time_ms, False
        if observation.clock_jumped and self._time_ms != observation.time_ms:
            self.is_uncertain = True


def _time_of(proposed_ms: int | None, observation: Observation) -> int | None:
    """Returns the proposal time if it agrees with the observation. Otherwise returns the start of the observed
    interval, or None if that interval is too long to give a usable time."""
    if (
        proposed_ms is not None
        and observation.after_ms - PROPOSAL_LEAD_MS <= proposed_ms <= observation.time_ms
    ):
        return proposed_ms
    return observation.after_ms if observation.time_ms - observation.after_ms <= CLOCK_TOLERANCE_MS else None


def encode_blocks(entries: Iterable[Stamped]) -> Iterator[bytes]:
    """Yields the records of these entries in blocks of about BLOCK_BYTES."""
    block = bytearray()
    for entry, time_ms, is_uncertain in entries:
        block += _RECORD.pack(entry.index, entry.term, entry.kind, time_ms, is_uncertain, len(entry.data))
        block += entry.data
        if len(block) >= BLOCK_BYTES:
            yield bytes(block)
            block.clear()
    if block:
        yield bytes(block)


def decode_blocks(blocks: Iterable[bytes]) -> Iterator[Stamped]:
    """Yields the entries of a segment. Raises Corrupt."""
    for block in blocks:
        at = 0
        while at < len(block):
            try:
                index, term, kind, time_ms, is_uncertain, length = _RECORD.unpack_from(block, at)
                at += _RECORD.size + length
                entry = Entry(index, term, block[at - length : at], EntryKind(kind))
            except struct.error, ValueError:
                raise Corrupt("a record is invalid") from None
            yield Stamped(entry, time_ms, is_uncertain)


def decode_format_1_blocks(blocks: Iterable[bytes], marks: Sequence[Sequence[int]]) -> Iterator[Stamped]:
    """Yields the entries of a format 1 segment, whose blocks hold write-ahead log records. Raises Corrupt.

    `marks` comes from the segment's header, and each mark is (index, revision, time in ms). A mark's time is an upper
    bound for the entries up to that index. The bound can be far too late after an election, so an entry without
    commands takes the time of its predecessor, or 0."""
    mark_indexes = [index for index, _, _ in marks]
    mark_times_ms = [mark_ms for _, _, mark_ms in marks]
    at = time_ms = 0
    for block in blocks:
        try:
            records = decode_records(block)
        except DecodeError as error:
            raise Corrupt(str(error)) from None
        for original_entry in (record for record in records if isinstance(record, Entry)):
            while at + 1 < len(marks) and mark_indexes[at] < original_entry.index:
                at += 1
            entry, proposed_ms = prepare(original_entry)
            if entry.data and entry.kind != EntryKind.CONFIG:
                time_ms = mark_times_ms[at] if proposed_ms is None else min(proposed_ms, mark_times_ms[at])
            yield Stamped(entry, time_ms)
