"""Writes a defragmented copy of a database and verifies it. Runs in a child process, so that it can be canceled.

LMDB's own compacting copy only omits free pages. Appending the entries to a new file also fills the pages that
deletions have left partly empty.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import closing
from typing import Any, Final

import lmdb

from kvstore.member.child_exit import exit_with
from kvstore.member.state.encoding.checksums import Damaged, check_database
from kvstore.member.state.storage.disk_room import lmdb_errors
from kvstore.member.state.storage.process import DAMAGE, open_environment, open_tables

MAP_BYTES: Final = 1 << 40
COMMIT_BYTES: Final = 8 << 20
"""The size of one transaction. Each is synced, because one large sync at the end would delay the write-ahead log."""


def repack(database: str, target: str) -> None:
    """Copies the last commit of `database` to the new file `target`. Raises Damaged if the copy does not match the
    stored checksums, and lmdb.Error."""
    with closing(open_environment(target, map_bytes=MAP_BYTES, sync=True)) as copy:
        tables = open_tables(copy, create=True, is_whole=True)
        with closing(open_environment(database, map_bytes=MAP_BYTES, sync=False, read_only=True)) as source:
            originals = open_tables(source, create=False)
            with source.begin() as reading:
                for original, table in zip(originals, tables, strict=True):
                    _append(reading.cursor(original).iternext(), copy, table)
        check_database(copy, tables, lambda what, percent: None)
    os.unlink(target + "-lock")


def _append(entries: Iterator[tuple[bytes, bytes]], env: Any, table: Any) -> None:
    def of_one_commit() -> Iterator[tuple[bytes, bytes]]:
        size = 0
        for entry in entries:
            yield entry
            size += len(entry[0]) + len(entry[1])
            if size >= COMMIT_BYTES:
                return

    while True:
        with env.begin(write=True) as txn:
            read, added = txn.cursor(table).putmulti(of_one_commit(), append=True)
        if read != added:
            raise Damaged("entries are out of order")
        if not read:
            return


def main() -> None:
    """Runs repack(). The arguments are the paths of the database and of the copy."""
    database, target = sys.argv[1:3]
    try:
        with lmdb_errors(os.path.dirname(target)):
            try:
                repack(database, target)
            except (*DAMAGE, lmdb.BadValsizeError) as error:
                exit_with(str(error), is_corruption=True)
    except OSError as error:
        exit_with(str(error))
