"""The recent events of a watched range, for watches that start slightly in the past or read slowly. Pure."""

from bisect import bisect_left
from collections.abc import Iterator
from typing import Final

from kvstore.member.state.encoding.key_ranges import KeyRange
from kvstore.member.state.encoding.records import KV_AT, NO_REVISION, REVISION, TOMBSTONE, main_of

BYTES_MAX: Final = 4 << 20  # size limit of one log
_RECORD_ID_BYTES: Final = 12  # a record begins with its revision and its position within that revision


class EventLog:
    """The History that a WatchHub reads (kvstore/member/state/watch/history.py), made of events instead of stored
    versions. Its records have the format of kvstore/member/state/encoding/records.py; only what the hub reads is filled
    in.

    changing:          always false, because revisions are added atomically
    revision:          all events of the range up to this revision have been added
    compact_revision:  all events from this revision onward are still in the log
    """

    changing: Final = False

    def __init__(self, revision: int) -> None:
        self.revision = revision
        self.compact_revision = revision + 1
        self._records: list[bytes] = []
        self._first = 0
        """The index of the oldest record. The items before it are empty, because their records were dropped."""
        self._previous: dict[bytes, bytes] = {}  # encoded previous KeyValue, by record ID
        self._bytes = 0
        self.appended_bytes = 0  # includes the events that were dropped

    def append(self, revision: int, position: int, kv: bytes, prev: bytes | None, deleted: bool) -> None:
        """Adds an event. `position` is its index within the revision, and `kv` and `prev` are encoded KeyValues."""
        record_id = REVISION.pack(revision, position)
        flags = TOMBSTONE if deleted else 0
        record = b"".join((record_id, NO_REVISION, NO_REVISION, bytes((0, flags)), kv))
        assert len(record) == KV_AT + len(kv)
        self._records.append(record)
        size = len(record) + len(prev or b"")
        self._bytes += size
        self.appended_bytes += size
        if prev is not None:
            self._previous[record_id] = prev

    def trim(self, *, entirely: bool = False) -> None:
        """Drops the oldest revisions, each with all of its events, until the log fits into BYTES_MAX or, with
        `entirely`, is empty."""
        records = self._records
        while self._bytes > (0 if entirely else BYTES_MAX):
            revision = main_of(records[self._first])
            while self._first < len(records) and main_of(records[self._first]) == revision:
                record, records[self._first] = records[self._first], b""
                self._first += 1
                self._bytes -= len(record) + len(self._previous.pop(record[:_RECORD_ID_BYTES], b""))
            self.compact_revision = revision + 1
        if 2 * self._first > len(records):  # rarely, because it moves all other records
            del records[: self._first]
            self._first = 0

    def history(self, revision: int, sub: int = 0) -> Iterator[bytes]:
        """Returns the records, starting at position `sub` within `revision`. They are valid until the next trim()."""
        records = self._records
        return map(
            records.__getitem__, range(bisect_left(records, REVISION.pack(revision, sub)), len(records))
        )

    def newest_links(self, keys: KeyRange, count_max: int) -> None:
        """Returns None, because these records have no links. All watchers share passes over the log, which is short."""

    def version(self, position: bytes) -> None:
        """Returns None, because no link leads to a record."""

    def before(self, record: bytes) -> bytes | None:
        """Returns the encoded KeyValue that the record replaced, or None."""
        return self._previous.get(record[:_RECORD_ID_BYTES])
