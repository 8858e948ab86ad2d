"""Verifies a whole database against its checksums, and adds the checksums that release 0.1.0 did not write. The
storage process imports this module.

A check is the checksum of one record, and a sum is the checksum of one table (encoding/checksums.py)."""

import errno
import os
import struct
from itertools import islice
from time import monotonic
lazy from collections.abc import Callable
lazy from typing import Any

import lmdb

from kvstore.member.state.encoding.checksums import (
    APPLIED_KEY,
    SUM_MASK,
    SUMS_KEY,
    Damaged,
    all_records_have_checksums,
    checks_of,
    decode_sums,
    has_check,
    load_sums,
    store_sums,
    sum_of,
    sum_of_keys,
    sum_of_newest,
    with_check,
)
from kvstore.member.state.encoding.large_records import may_split, whole_entries
from kvstore.member.state.encoding.long_keys import tree_entries
from kvstore.member.state.encoding.records import (
    BATCH_RECORDS,
    BODIES,
    CHECKS,
    HISTORY,
    KEYS,
    LONG_KEYS,
    META,
    TABLES,
    Buffer,
    is_bucket,
    joined,
    records_in,
)

type Progress = Callable[[str, int], object]
"""A callback that receives the current activity and its progress in percent, about once per second."""

_BATCHES_PER_COMMIT = 400
_COMMIT_BYTES_MAX = 8 << 20
PROGRESS_EVERY_S = 1.0
_COPIED_PAGES_MAX = 1_024
"""If the table `keys` has more overflow pages, the check reads views instead of copies, as a bucket may be huge."""


def check_database(env: Any, tables: list[Any], progress: Progress | None = None) -> None:
    """Reads the entire database and compares it with the stored sums. Adds the checks that are missing because 0.1.0
    wrote the records. Raises Damaged."""
    # No sum covers LMDB's free list, and the only way to read that list is to copy the database.
    with open(os.devnull, "wb") as devnull:
        try:
            env.copyfd(devnull.fileno(), compact=True)
        except lmdb.Error as error:
            if isinstance(error, lmdb.MemoryError) or os.strerror(errno.EAGAIN) in str(error):
                raise MemoryError from None  # the copy needs a buffer and a thread
            raise Damaged(f"the database cannot be copied: {error}") from None
    with env.begin() as txn:
        reads_views = txn.stat(tables[KEYS])["overflow_pages"] > _COPIED_PAGES_MAX
    with env.begin(buffers=reads_views) as txn:
        try:
            actual_sums, unchecked_count, is_checks_table_complete = _sums_of_all(
                txn, tables, env.info()["last_pgno"], progress
            )
        except (lmdb.BadValsizeError, IndexError, ValueError, struct.error) as error:
            raise Damaged(f"an entry has an impossible size: {error}") from None
        stored_sums = txn.get(SUMS_KEY, db=tables[META])
        stored_sums = None if stored_sums is None else bytes(stored_sums)
        applied = bytes(txn.get(APPLIED_KEY, default=b"", db=tables[META]))
    if stored_sums is not None:
        actual_sums[META] -= sum_of([(SUMS_KEY, stored_sums)])
        expected_sums, applied_at_sums = decode_sums(stored_sums)
        corrupt_tables = _mismatched_tables(actual_sums, expected_sums)
        if not corrupt_tables and not unchecked_count:
            # Sums are missing if a release with fewer tables wrote them, or if _add_missing_checks() was interrupted.
            if len(expected_sums) < len(tables):
                with env.begin(write=True) as txn:
                    store_sums(txn, tables, actual_sums)
            if not is_checks_table_complete:
                _rebuild_checks_table(env, tables, progress)
            return
        if applied == applied_at_sums:
            raise Damaged("what is stored differs from what was written")
        applied_difference = sum_of([(APPLIED_KEY, applied)]) - sum_of([(APPLIED_KEY, applied_at_sums)])
        with_earlier_applied = [
            *actual_sums[:META],
            actual_sums[META] - applied_difference,
            *actual_sums[META + 1 :],
        ]
        if expected_sums and not _mismatched_tables(with_earlier_applied, expected_sums):
            # The sums match except for the value of APPLIED_KEY. Either only that value is corrupt, or 0.1.0 has
            # applied entries that changed nothing else. Restore the earlier value: the log still has the entries after
            # it.
            actual_sums = with_earlier_applied
            with env.begin(write=True) as txn:
                txn.put(APPLIED_KEY, applied_at_sums, db=tables[META])
    if any(actual_sums):
        _add_missing_checks(env, tables, actual_sums, progress, may_have_checks=stored_sums is not None)
        _rebuild_checks_table(env, tables, progress)


def check_table(txn: Any, tables: list[Any], number: int, computed: int | None = None) -> None:
    """Raises Damaged if a table does not match its stored sum. The table must not be `keys`, `long_keys`, `checks`
    or `bodies`. A caller that has read the whole table passes its sum as `computed`, to avoid a second pass.

    Nothing is checked if 0.1.0 may have written last, because the sums are then stale."""
    if not all_records_have_checksums(txn, tables) and not may_split(txn, tables):
        return
    if computed is None:
        entries = whole_entries(txn, tables, number)
        computed = sum(sum_of([entry]) for entry in entries if number != META or entry[0] != SUMS_KEY)
    if computed & SUM_MASK != load_sums(txn, tables)[number]:
        raise Damaged(f"the table {TABLES[number].decode()} does not match its checksum")


def _mismatched_tables(computed: list[int], expected: list[int]) -> list[int]:
    """Returns the numbers of the tables whose sums differ. `expected` is shorter if an earlier version with fewer
    tables wrote it."""
    return [number for number, (one, other) in enumerate(zip(computed, expected)) if (one - other) & SUM_MASK]


def _sums_of_all(
    txn: Any, tables: list[Any], last_page: int, progress: Progress | None
) -> tuple[list[int], int, bool]:
    """Computes the sums of all tables. Also looks up each entry by its key, because a corrupt branch page may misdirect
    lookups. Returns the sums, the number of records without a check, and whether the table `checks` is complete."""
    sums, unchecked_count, entries_done = [0] * len(tables), 0, 0
    checks = txn.cursor(tables[CHECKS]).iternext()
    is_complete = True
    stats = [txn.stat(table) for table in tables]
    pages = sum(
        table_stat["branch_pages"] + table_stat["leaf_pages"] + table_stat["overflow_pages"]
        for table_stat in stats
    )
    if pages > last_page:  # no sum covers LMDB's page counters, but the quota depends on them
        raise Damaged(f"the tables claim {pages} pages, and the file has only {last_page}")
    has_bodies = len(tables) > BODIES and stats[BODIES]["entries"]
    total_entries = sum(table_stat["entries"] for table_stat in stats)
    report_at = monotonic() + PROGRESS_EVERY_S
    for number, (table, stat) in enumerate(zip(tables, stats)):
        lookup_cursor, remaining = txn.cursor(table), stat["entries"]
        items = whole_entries(txn, tables, number)
        # Read large values in smaller batches, to limit memory use.
        is_large = stat["overflow_pages"] or (number in (HISTORY, KEYS) and has_bodies)
        batch_size = 8 if is_large else BATCH_RECORDS
        while batch := list(islice(items, batch_size)):
            if number == KEYS:
                total, batch_unchecked = sum_of_keys(batch)
                sums[number] += total
                unchecked_count += batch_unchecked
                for place in [bytes(db_key) for db_key, stored in batch if not stored and is_bucket(db_key)]:
                    sums[LONG_KEYS] += sum_of_tree(txn, tables, place)
            elif number == BODIES:
                sums[number] += sum([len(body) for _, body in batch])
            elif number not in (CHECKS, LONG_KEYS):
                sums[number] += sum_of(batch)
            if number == HISTORY and is_complete:
                positions = [db_key for db_key, _ in batch]
                is_complete = list(zip(positions, checks_of(batch))) == list(islice(checks, len(batch)))
            remaining -= len(batch)
            entries_done += len(batch)
            if remaining < 0 or not all(map(lookup_cursor.set_key, [db_key for db_key, _ in batch])):
                raise Damaged("entries cannot be found by their keys")
            if monotonic() > report_at:
                report_at = monotonic() + PROGRESS_EVERY_S
                if progress is not None:
                    progress("checking the database", 100 * entries_done // total_entries)
        if remaining:
            raise Damaged(f"{remaining} entries are missing")
    return sums, unchecked_count, is_complete and next(checks, None) is None


def sum_of_tree(txn: Any, tables: list[Any], place: bytes) -> int:
    """Verifies the tree whose root is at `place`, and returns what it adds to the sum of the table `long_keys`. Raises
    Damaged."""
    total = 0
    for key, stored in tree_entries(txn, tables[LONG_KEYS], place):
        if not has_check(stored):
            raise Damaged(f"the newest version of {key!r} does not match its checksum")
        total += sum_of_newest([(place, stored)])
    return total


def _rebuild_checks_table(env: Any, tables: list[Any], progress: Progress | None) -> None:
    """Rebuilds the table `checks`, in small transactions to limit memory use."""
    with env.begin(write=True) as txn:
        txn.drop(tables[CHECKS], delete=False)
    next_position, entries_done = b"", 0
    while True:
        with env.begin(write=True) as txn:
            if not txn.cursor(tables[HISTORY]).set_range(next_position):
                return
            items, checks = whole_entries(txn, tables, HISTORY, next_position), txn.cursor(tables[CHECKS])
            for _ in range(_BATCHES_PER_COMMIT):
                if batch := list(islice(items, BATCH_RECORDS)):
                    positions = [position for position, _ in batch]
                    checks.putmulti(zip(positions, checks_of(batch)), append=True)
                    next_position = positions[-1] + b"\0"
                    entries_done += len(batch)
            if progress is not None:
                progress(
                    "adding checksums to the database",
                    100 * entries_done // txn.stat(tables[HISTORY])["entries"],
                )


def _add_missing_checks(
    env: Any, tables: list[Any], sums: list[int], progress: Progress | None, *, may_have_checks: bool
) -> None:
    """Adds the missing checks to the table `keys`, in small transactions to limit memory use. If the process is killed,
    the work resumes at the next start. `may_have_checks` means that some records may already have a check, because
    0.1.0 has written to a database with checks, or an earlier call was interrupted."""

    def ensure_check(record: Buffer) -> Buffer:
        if not has_check(record):
            return with_check(record)
        if not may_have_checks:
            raise Damaged("the sums of the tables are missing")
        return record

    entries_done, report_at, db_key = 0, monotonic() + PROGRESS_EVERY_S, b""
    while True:
        with env.begin(write=True) as txn:
            txn.put(SUMS_KEY, b"\0", db=tables[META])  # no sums, so all_records_have_checksums() is false
            cursor = txn.cursor(tables[KEYS])
            batch, size = [], 0
            if cursor.set_range(db_key):
                for db_key, stored in cursor.iternext():
                    holds_bucket = is_bucket(db_key)
                    batch.append(
                        (
                            db_key,
                            joined(map(ensure_check, records_in(stored)))
                            if holds_bucket
                            else ensure_check(stored),
                        )
                    )
                    size += len(stored)
                    if size > _COMMIT_BYTES_MAX:
                        break
            if not batch:
                store_sums(txn, tables, sums)
                return
            cursor.putmulti(batch)
            db_key += b"\0"
            entries_done += len(batch)
            if monotonic() > report_at:
                report_at = monotonic() + PROGRESS_EVERY_S
                if progress is not None:
                    progress(
                        "adding checksums to the database",
                        100 * entries_done // txn.stat(tables[KEYS])["entries"],
                    )
