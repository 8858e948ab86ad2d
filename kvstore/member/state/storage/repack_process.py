"""Writes a defragmented copy of a database and verifies it. Runs in a child process, so that it can be canceled.

LMDB's own compacting copy only omits free pages. Appending the entries to a new file also fills the pages that
deletions have left partly empty. In format 2, the copy also splits the large records that were written while the
database was in format 1.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import closing
from typing import Any, Final

import lmdb

from kvstore.member.child_exit import exit_with
from kvstore.member.state.encoding.checksums import Damaged, load_sums, store_sums
from kvstore.member.state.encoding.large_records import append_split, may_split, split_newest, whole_entries
from kvstore.member.state.encoding.records import BODIES, HISTORY, KEYS
from kvstore.member.state.storage.disk_room import lmdb_errors
from kvstore.member.state.storage.process import CORRUPTION_ERRORS, open_environment, open_tables
from kvstore.member.state.storage.verification import check_database

MAP_BYTES: Final = 1 << 40
COMMIT_BYTES: Final = 8 << 20
"""The size of one transaction. Each transaction is synced, because one large sync at the end would delay the
write-ahead log."""
ENTRY_OVERHEAD_BYTES: Final = 200  # the memory of an entry's key and Python objects

Entry = tuple[bytes, bytes]


def repack(database: str, target: str) -> None:
    """Copies the last commit of `database` to the new file `target`. Raises Damaged if the copy does not match the
    stored checksums, and lmdb.Error."""
    with closing(open_environment(target, map_bytes=MAP_BYTES, sync=True)) as copy:
        tables = open_tables(copy, create=True, is_whole=True)
        with closing(open_environment(database, map_bytes=MAP_BYTES, sync=False, read_only=True)) as source:
            source_tables = open_tables(source, create=False)
            with source.begin() as source_txn:
                splits = may_split(source_txn, source_tables)
                body_bytes = sum(
                    _append(
                        whole_entries(source_txn, source_tables, number), copy, tables, number, splits=splits
                    )
                    for number in range(BODIES)
                )
        with copy.begin(write=True) as txn:
            store_sums(txn, tables, [*load_sums(txn, tables)[:BODIES], body_bytes])
        check_database(copy, tables)
    os.unlink(target + "-lock")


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
