"""Writes a defragmented copy of a database and verifies it. For a Defragment request, this module runs as a child
process, so that it can be canceled. The archiver calls repack() for each base snapshot.

LMDB's own compacting copy only omits free pages, and the unused space of the other pages still holds deleted values.
Appending the entries to a new file leaves that space behind, and fills the pages that deletions have left partly empty.
In format 2, the copy also splits the large records that were written while the database was in format 1.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import closing
from itertools import compress
from typing import Any, Final

import lmdb

from kvstore.member.child_exit import exit_with
from kvstore.member.state.encoding.checksums import (
    FEATURE_VERSION_KEY,
    Damaged,
    load_sums,
    store_sums,
    sum_of,
)
from kvstore.member.state.encoding.large_records import SPLIT_VERSION, append_split, split_newest
from kvstore.member.state.encoding.records import (
    BODIES,
    CHECKS,
    FLAGS_AT,
    HISTORY,
    KEYS,
    LONG_KEYS,
    META,
    POSITION_SIZE,
)
from kvstore.member.state.storage.disk_room import lmdb_errors
from kvstore.member.state.storage.process import CORRUPTION_ERRORS, map_size, open_environment, open_tables
from kvstore.member.state.storage.reader import Reader
from kvstore.member.state.storage.tables import load_applied
from kvstore.member.state.storage.verification import check_database

COMMIT_BYTES: Final = 8 << 20
"""The size of one transaction. A durable copy syncs each transaction, because one large sync at the end would delay
the write-ahead log."""
ENTRY_OVERHEAD_BYTES: Final = 200  # the memory of an entry's key and Python objects

Entry = tuple[bytes, bytes]


def repack(database: str, target: str, *, sync: bool = True, omit_compacted: bool = False) -> None:
    """Copies the last commit of `database` to the new file `target`. With `omit_compacted`, the copy also lacks the
    values that a compaction in progress has yet to remove. Raises Damaged if the copy does not match the stored
    checksums, and lmdb.Error."""
    with closing(
        open_environment(target, map_bytes=map_size(database), sync=sync, zeroes_pages=True)
    ) as copy:
        tables = open_tables(copy, create=True, is_whole=True)
        with (
            closing(open_environment(database, sync=False, read_only=True)) as source,
            closing(Reader(source, open_tables(source, create=False))) as reader,
        ):
            reader.see_one_commit()
            splits = int.from_bytes(reader.get(META, FEATURE_VERSION_KEY) or b"", "big") >= SPLIT_VERSION
            entries = [reader.entries(number) for number in range(BODIES)]
            uncompacted, applied = _Uncompacted(reader), load_applied(reader)
            if omit_compacted and applied.compacted_to < applied.compact_revision:
                entries[HISTORY] = uncompacted.versions(applied.compact_revision)
                entries[CHECKS] = uncompacted.checks()
            body_bytes = sum(
                _append(entries[number], copy, tables, number, splits=splits) for number in range(BODIES)
            )
            _append(reader.entries(LONG_KEYS), copy, tables, LONG_KEYS, splits=False)
        with copy.begin(write=True) as txn:
            sums = load_sums(txn, tables)
            sums[BODIES] = body_bytes
            sums[HISTORY] -= uncompacted.omitted_sum
            store_sums(txn, tables, sums)
        check_database(copy, tables)
    os.unlink(target + "-lock")


class _Uncompacted:
    """Reads the history without the compacted values. When the compaction resumes in the copy, it ignores that they are
    missing. Tombstones stay, because the compaction finds the deleted keys through them."""

    def __init__(self, reader: Reader) -> None:
        self._reader = reader
        self._is_kept = bytearray()  # one flag per version
        self.omitted_sum = 0
        """The amount that the omitted versions contribute to the checksum of the history."""

    def versions(self, compact_revision: int) -> Iterator[Entry]:
        """Yields the entries of `history` that the copy keeps."""
        for version in self._reader.entries(HISTORY):
            is_tombstone = bool(version[1][FLAGS_AT - POSITION_SIZE])
            is_kept = is_tombstone or self._reader.is_readable(compact_revision, version)
            self._is_kept.append(is_kept)
            if is_kept:
                yield version
            else:
                self.omitted_sum += sum_of([version])

    def checks(self) -> Iterator[Entry]:
        """Yields the entries of `checks` for the kept versions, after versions() has been exhausted."""
        yield from compress(self._reader.entries(CHECKS), self._is_kept)


def _append(entries: Iterator[Entry], env: Any, tables: list[Any], number: int, *, splits: bool) -> int:
    """Appends whole entries to a table, and returns the bytes that this added to `bodies`. Raises Damaged."""
    if splits and number == KEYS:
        entries = ((db_key, split_newest(db_key, stored)) for db_key, stored in entries)
    total = 0
    while batch := list(_entries_for_one_commit(entries)):
        with env.begin(write=True) as txn:
            if splits and number == HISTORY:
                added, body_bytes = append_split(txn, tables, map(b"".join, batch))
                total += body_bytes
            else:
                added = txn.cursor(tables[number]).putmulti(batch, append=True)[1]
        if added != len(batch):
            raise Damaged("entries are out of order")
    return total


def _entries_for_one_commit(entries: Iterator[Entry]) -> Iterator[Entry]:
    size = 0
    for entry in entries:
        yield entry
        size += len(entry[1]) + ENTRY_OVERHEAD_BYTES
        if size >= COMMIT_BYTES:
            return


def main() -> None:
    """Runs repack(). The arguments are the paths of the database and of the copy."""
    database, target = sys.argv[1:3]
    try:
        with lmdb_errors(os.path.dirname(target)):
            try:
                repack(database, target)
            except (*CORRUPTION_ERRORS, lmdb.BadValsizeError, ValueError) as error:
                exit_with(str(error), is_corruption=True)
    except OSError as error:
        exit_with(str(error))
