"""The latest events of a watched range, for watches that start a little in the past or read slowly. Pure."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from itertools import dropwhile
from typing import Final

from kvstore.member.state.encoding.records import KV_AT, NO_REVISION, REVISION, TOMBSTONE, main_of

BYTES_MAX: Final = 4 << 20  # of one log


class EventLog:
    """The History that a WatchHub reads (kvstore/member/state/watch/hub.py), made of events instead of stored
    versions. Its records have the format of kvstore/member/state/encoding/records.py; only what the hub reads is filled
    in.

    changing:          no revision is added in part
    revision:          every event of the range up to it has been added
    compact_revision:  every event from it on is still here
    """

    changing: Final = False

    def __init__(self, revision: int) -> None:
        self.revision = revision
        self.compact_revision = revision + 1
        self._records: deque[bytes] = deque()
        self._previous: dict[bytes, bytes] = {}  # encoded previous KeyValue, by the record's first 12 bytes
        self._bytes = 0

    def append(self, revision: int, position: int, kv: bytes, prev: bytes | None, deleted: bool) -> None:
        """position: of the event within its revision. kv, prev: encoded KeyValue."""
        own = REVISION.pack(revision, position)
        flags = TOMBSTONE if deleted else 0
        record = b"".join((own, NO_REVISION, NO_REVISION, bytes((0, flags)), kv))
        assert len(record) == KV_AT + len(kv)
        self._records.append(record)
        self._bytes += len(record)
        if prev is not None:
            self._previous[own] = prev
            self._bytes += len(prev)

    def trim(self) -> None:
        """Drops the oldest events until BYTES_MAX is kept. All events of a revision go together."""
        while self._bytes > BYTES_MAX and self._records:
            revision = main_of(self._records[0])
            while self._records and main_of(self._records[0]) == revision:
                record = self._records.popleft()
                self._bytes -= len(record) + len(self._previous.pop(record[:12], b""))
            self.compact_revision = revision + 1

    def history(self, revision: int, sub: int = 0) -> Iterator[bytes]:
        """The records from this revision and sub-revision on."""
        start = REVISION.pack(revision, sub)
        return dropwhile(lambda record: record < start, list(self._records))

    def before(self, record: bytes) -> bytes | None:
        """The encoded KeyValue that the record replaced."""
        return self._previous.get(record[:12])
