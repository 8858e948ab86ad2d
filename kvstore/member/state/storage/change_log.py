"""The audit log, which records the author and the changed keys of each revision, and survives compaction. Pure.

    commands of a batch, then Kind.AUTHORS ─► memtable: keys and authors ─► pack() ─► table `changes`, in segments

Applying a put only adds a reference to its key to the memtable. The remaining work is done when a memtable is stored,
outside the event loop. Changes that are applied but not stored yet are packed on demand.

The retention limits are measured from the newest change: age from its timestamp, and size from the total bytes logged
so far. The limits therefore depend only on the log entries, never on a member's clock. A segment (class Piece) holds
consecutive changes. Only entire segments are removed, so members may differ in what they retain beyond the limits.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import repeat
from typing import Final, NamedTuple

from kvstore.member.commands import AT_MS_BYTES
from kvstore.member.state.encoding.key_ranges import KeyRange
from kvstore.member.state.encoding.records import CHANGES, REVISION, main_of
from kvstore.member.state.storage.reader import Reader
from kvstore.member.state.storage.write_buffer import NO_AUTHORS, MemTable, WriteBuffer
from kvstore.pb.internal_pb2 import Author, Authors, ChangedKeys

PIECE_KEYS: Final = 500
PIECE_BYTES: Final = 256 << 10
"""The maximum total size of the keys in one segment, unless the segment has only one key."""
CHANGE_BYTES: Final = 48
"""The overhead per change in bytes, for the worst case: each write is a separate log entry and stores its own
author."""
EXCLUDED_RUN: Final = 32
"""The number of consecutive excluded changes that ends a segment. Fewer excluded changes are stored as empty keys,
which takes less space than a new segment."""
UNKNOWN: Final = Author()


@dataclass(frozen=True, slots=True)
class ChangeLogLimits:
    """The retention limits of the audit log. Changes to keys under the `excluded` prefixes are not logged."""

    retention_ms: int = 30 * 24 * 3600 * 1000
    bytes_max: int = 256 << 20  # 0: nothing is logged
    excluded: tuple[bytes, ...] = ()


class Change(NamedTuple):
    """One change of one key. `at_ms` is the Unix time in milliseconds, or 0 if the author is unknown."""

    revision: int
    sub: int  # the position among the changes of this revision
    key: bytes
    deleted: bool
    at_ms: int
    author: Author


class ChangeLog:
    """Writes, trims and reads the segments of the audit log."""

    def __init__(self, reader: Reader, write_buffer: WriteBuffer, limits: ChangeLogLimits) -> None:
        self.reader = reader
        self._write_buffer = write_buffer
        self._limits = limits
        newest = reader.last_below(CHANGES, b"\xff")
        self._logged_bytes = 0 if newest is None else ChangedKeys.FromString(newest[1]).logged_bytes
        """The total bytes logged so far. pack() updates this on another thread."""

    def pack(self, memtable: MemTable) -> None:
        """Adds the segments for a memtable's changes to `memtable.operations`. Must be called once per memtable, in
        order."""
        if not self._limits.bytes_max:
            return
        for start, end in _logged_runs(memtable.changed, self._limits.excluded):
            while start < end:
                stop = min(start + PIECE_KEYS, end)
                while stop - start > 1 and sum(map(len, memtable.changed[start:stop])) > PIECE_BYTES:
                    stop = start + (stop - start) // 2
                piece = packed(memtable, start, stop, self._limits.excluded)
                keys = list(piece.keys)
                self._logged_bytes += sum(map(len, keys)) + CHANGE_BYTES * (len(keys) - keys.count(b""))
                piece.logged_bytes = self._logged_bytes
                position = memtable.records[start][: REVISION.size]
                memtable.operations[CHANGES, position] = piece.SerializeToString()
                start = stop

    @property
    def excludes_keys(self) -> bool:
        return bool(self._limits.excluded)

    def remove_old(self, memtable: MemTable, changes_max: int) -> None:
        """Removes segments that are beyond the limits, up to about `changes_max` changes in total."""
        if not memtable.authors:
            return
        newest_ms = at_ms_of(memtable.authors[-1])
        changes_left = changes_max
        for position, stored in self.reader.table(CHANGES):
            piece = ChangedKeys.FromString(stored)
            if changes_left <= 0:
                return
            changes_left -= len(piece.keys) + EXCLUDED_RUN  # the constant also limits the number of segments
            is_old = max(_times(piece), default=0) < newest_ms - self._limits.retention_ms
            if not is_old and self._logged_bytes - piece.logged_bytes < self._limits.bytes_max:
                return
            memtable.operations[CHANGES, position] = None

    def author_of(self, key: bytes, revision: int, sub: int) -> tuple[int, Author]:
        """Returns the Unix time in ms and the author of one change, or (0, UNKNOWN) if it was not logged."""
        piece = self.below(REVISION.pack(revision, sub + 1))
        change = None if piece is None else next(piece.changes((key, key + b"\0")), None)
        if change is None or change.revision != revision:
            return 0, UNKNOWN
        return change.at_ms, change.author

    def below(self, position: bytes) -> Piece | None:
        """Returns up to PIECE_KEYS of the newest changes below `position`."""
        if not self._limits.bytes_max:
            return None
        for memtable in reversed(self._write_buffer.memtables):
            end = bisect_left(memtable.records, position)
            if not end and memtable.tombstones is not None and (stop := memtable.tombstones.below(position)):
                memtable = memtable.expanded(max(0, stop - PIECE_KEYS), stop)[0]
                end = len(memtable.records)
            if end:
                piece = packed(memtable, max(0, end - PIECE_KEYS), end, self._limits.excluded)
                return Piece(piece, position)
        row = self.reader.last_below(CHANGES, position)
        return None if row is None else Piece(ChangedKeys.FromString(row[1]), position)


class Piece:
    """A segment of the audit log: consecutive changes and their authors. Changes at or after position `end` are
    excluded. internal.proto describes the stored format."""

    def __init__(self, stored: ChangedKeys, end: bytes) -> None:
        self._stored = stored
        self._end = REVISION.unpack(end)
        self._parsed_authors: dict[int, Authors] = {}

    @property
    def first(self) -> bytes:
        """The position of the oldest change."""
        return REVISION.pack(self._stored.revision, self._stored.sub)

    @property
    def last_revision(self) -> int:
        stored = self._stored
        return stored.revision + len(stored.keys) - 1 - len(stored.joined)

    def times(self) -> Iterator[tuple[int, int, int]]:
        """Yields (first revision, last revision, Unix time in ms) of the revisions with a known time, newest first."""
        stored, last = self._stored, self.last_revision
        times = [at_ms_of(authors) for authors in stored.authors]
        for first, author_index in zip(reversed(stored.revisions), reversed(stored.author_places)):
            if times[author_index] and max(first, stored.revision) <= last:
                yield max(first, stored.revision), last, times[author_index]
            last = min(last, first - 1)

    @property
    def span_ms(self) -> tuple[int, int]:
        """Unix times of the earliest and the latest known change. Members' clocks may differ."""
        times = _times(self._stored)
        return (min(times), max(times)) if times else (0, 0)

    def changes(self, key_range: KeyRange) -> Iterator[Change]:
        """Yields the changes of the keys in a range, newest first."""
        start, end = key_range
        stored, keys = self._stored, list(self._stored.keys)
        if end == start + b"\0":
            indexes = [index for index, key in enumerate(keys) if key == start] if start in keys else []
        else:
            indexes = [
                index for index, key in enumerate(keys) if key and key >= start and (end is None or key < end)
            ]
        if not indexes:
            return
        # `joined` lists the changes that have the same revision as their predecessor.
        joined, deleted = list(stored.joined), set(stored.deleted)
        subs = [stored.sub, *repeat(0, len(keys) - 1)]  # the sub-revision of each key
        for index in joined:
            subs[index] = subs[index - 1] + 1
        for index in reversed(indexes):
            revision = stored.revision + index - bisect_right(joined, index)
            if (revision, subs[index]) >= self._end:
                continue
            at_ms, author = self.author(revision)
            yield Change(revision, subs[index], keys[index], index in deleted, at_ms, author)

    def author(self, revision: int) -> tuple[int, Author]:
        """Returns the Unix time in ms and the author of a revision, or (0, UNKNOWN) if they were not logged."""
        stored = self._stored
        entry = bisect_right(stored.revisions, revision) - 1
        if entry < 0:
            return 0, UNKNOWN
        author_index = stored.author_places[entry]
        if author_index not in self._parsed_authors:
            self._parsed_authors[author_index] = Authors.FromString(stored.authors[author_index])
        authors, offset = self._parsed_authors[author_index], revision - stored.revisions[entry]
        for author, count in zip(authors.authors, authors.counts or (offset + 1,)):
            if offset < count:
                return authors.at_ms, author
            offset -= count
        return 0, UNKNOWN


def _logged_runs(keys: list[bytes], excluded: tuple[bytes, ...]) -> list[tuple[int, int]]:
    """Returns the slices [start, end) of `keys` to store. Each slice begins and ends with a key that is not
    excluded."""
    if not excluded:
        return [(0, len(keys))]
    runs: list[tuple[int, int]] = []
    for index, key in enumerate(keys):
        if not key.startswith(excluded):
            start = runs.pop()[0] if runs and index - runs[-1][1] < EXCLUDED_RUN else index
            runs.append((start, index + 1))
    return runs


def _without_excluded(
    piece: ChangedKeys, revisions: list[int], authors: list[bytes]
) -> tuple[list[int], list[bytes]]:
    """Returns the first revisions and authors of log entries, without the authors who changed only excluded keys."""
    joined = list(piece.joined)
    logged_entries = {
        bisect_right(revisions, piece.revision + index - bisect_right(joined, index)) - 1
        for index, key in enumerate(piece.keys)
        if key
    }
    # Each series of omitted entries is replaced by one entry without authors, so that its revisions are not attributed
    # to the previous author.
    kept_entries = [
        entry for entry in range(len(revisions)) if entry in logged_entries or entry - 1 in logged_entries
    ]
    return [revisions[at] for at in kept_entries], [
        authors[at] if at in logged_entries else NO_AUTHORS for at in kept_entries
    ]


def _times(stored: ChangedKeys) -> list[int]:
    return [at_ms_of(authors) for authors in stored.authors if authors]


def at_ms_of(payload: bytes) -> int:
    """Returns the Unix time in milliseconds from an encoded Authors, without parsing the rest."""
    return int.from_bytes(payload[1:AT_MS_BYTES], "little")


def packed(memtable: MemTable, start: int, stop: int, excluded: tuple[bytes, ...]) -> ChangedKeys:
    """Packs the changes [start, stop) of a memtable into a segment."""
    records, keys = memtable.records, memtable.changed[start:stop]
    revision, sub = REVISION.unpack_from(records[start])
    last_revision = main_of(records[stop - 1])
    piece = ChangedKeys(revision=revision, sub=sub)
    if last_revision - revision + 1 < len(keys):
        # `joined` lists the changes that have the same revision as their predecessor.
        revision_prefixes = [record[:8] for record in records[start:stop]]
        piece.joined.extend(
            [
                index
                for index in range(1, len(revision_prefixes))
                if revision_prefixes[index] == revision_prefixes[index - 1]
            ]
        )
    if memtable.deleted:
        first, end = bisect_left(memtable.deleted, start), bisect_left(memtable.deleted, stop)
        piece.deleted.extend([index - start for index in memtable.deleted[first:end]])
    piece.keys.extend([b"" if key.startswith(excluded) else key for key in keys] if excluded else keys)
    first = max(0, bisect_right(memtable.author_revisions, revision) - 1)
    end = bisect_right(memtable.author_revisions, last_revision)
    revisions, authors = memtable.author_revisions[first:end], memtable.authors[first:end]
    if memtable.last_authored_revision < last_revision:
        revisions.append(memtable.last_authored_revision + 1)
        authors.append(NO_AUTHORS)
    if excluded:
        revisions, authors = _without_excluded(piece, revisions, authors)
    piece.revisions.extend(revisions)
    author_indexes = {entry: index for index, entry in enumerate(dict.fromkeys(authors))}
    piece.authors.extend(author_indexes)
    piece.author_places.extend(map(author_indexes.__getitem__, authors))
    return piece
