"""A member's key space in another process: it reads LMDB by itself, and is given the changes that are not stored yet.

    member: unstored() ─► Mirror.follow() ─► a write buffer of its own, in front of the same LMDB

Between two calls of follow() a mirror has the state of one revision. That is the member's at unstored(), or a later one
if LMDB has had a commit since.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import takewhile
from typing import Final

from kvstore.member.state import tables
from kvstore.member.state.auth import is_enabled
from kvstore.member.state.meters import StateMeter
from kvstore.member.state.mvcc import Keyspace, some_of
from kvstore.member.state.readable import Readable
from kvstore.member.state.reader import Reader
from kvstore.member.state.records import REVISION, main_of
from kvstore.member.state.write_buffer import WriteBuffer

RECORDS_MAX: Final = 5_000
BYTES_MAX: Final = 2 << 20
"""What is passed on at once, in a millisecond or two."""
Changes = tuple[int, int, int, list[bytes]]
"""The member's revision, its compact revision, the revision that LMDB has at least, and records after that."""


class AuthEnabled(Exception):
    """A mirror knows no users, so nobody may read it."""


def unstored(keyspace: Keyspace, after: int) -> Changes | None:
    """For a mirror that has been given everything up to a revision. None if that is too much."""
    stored, revision = keyspace.committed_revision, keyspace.revision
    records: list[bytes] | None = []
    if max(after, stored) < revision:
        later = keyspace.history(max(after, stored) + 1)
        records = _few(takewhile(lambda record: main_of(record) <= revision, later))
    return None if records is None else (revision, keyspace.compact_revision, stored, records)


def _few(records: Iterable[bytes]) -> list[bytes] | None:
    found, is_cut = some_of(records, RECORDS_MAX + 1, BYTES_MAX + 1)
    return None if is_cut else found


class Mirror(Readable):
    """Must not be read before the first follow()."""

    def __init__(self, reader: Reader) -> None:
        self.meter = StateMeter()
        self._reader = reader
        self._write_buffer = WriteBuffer()
        self.keyspace = Keyspace(reader, self._write_buffer, revision=0, compact_revision=0)

    def follow(self, changes: Changes, *, renew: bool) -> None:
        """renew: lets LMDB reuse its pages even if no key has changed there. Raises AuthEnabled, and leaves the mirror
        unusable then."""
        revision, compact_revision, stored, records = changes
        if renew or stored > self.keyspace.committed_revision:
            self._renew()
        keyspace = self.keyspace
        if revision > keyspace.revision:
            keyspace.follow([each for each in records if main_of(each) > keyspace.revision], revision)
        keyspace.compact_revision = max(keyspace.compact_revision, compact_revision)

    def _renew(self) -> None:
        reader, keyspace = self._reader, self.keyspace
        reader.renew()
        reader.see_one_commit()
        if is_enabled(reader):
            raise AuthEnabled
        applied = tables.load_applied(reader)
        missed = None
        # The member's compaction knows nothing of what is held here.
        if keyspace.revision and applied.compact_revision <= keyspace.removable_revision:
            stored = reader.history(REVISION.pack(keyspace.revision + 1, 0))
            missed = _few(map(b"".join, stored))
        revision = max(keyspace.revision, applied.revision)
        if missed is None:
            self.keyspace = keyspace = Keyspace(
                reader, self._write_buffer, revision=revision, compact_revision=keyspace.compact_revision
            )
        else:
            keyspace.follow(missed, revision)
        self._write_buffer.keep_after(applied.revision)
        keyspace.committed_revision = applied.revision
        keyspace.compact_revision = max(keyspace.compact_revision, applied.compact_revision)
