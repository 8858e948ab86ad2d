"""Checksums of the data in LMDB, which detect corruption before it reaches clients. The storage process also imports
this module, so it depends only on the standard library and lmdb.

Each record in the table `keys` ends with a check of CHECK_SIZE bytes, chosen so that the CRC-32 of record and check is
0. The CRC-32 of any concatenation of such records is 0 as well, so one computation verifies an entire range. The check
is encoded as a protobuf field that KeyValue does not have, so kvstore versions without checks can still read and
replace the records.

The table `checks` holds the CRC-32 of every version in the history, so that older versions are verified too. It uses
the same positions as the history, so it also reveals a missing version.

For each table except `checks`, the meta table holds the sum of the checksums of all entries. The sum also reveals an
entry that is missing or stale because a page of LMDB's own structure is corrupt. The sum for `keys` covers only what
clients can see of existing keys, so it is equal on all members with the same state.

    check := 0x7D (field 15, fixed32) | u32 (little-endian)
    b"sums" -> number of tables u8 | per table, the sum of the Adler-32 of its entries (except this one) u64 |
               the value of b"applied" when the sums were written
"""

from __future__ import annotations

import os
import struct
from itertools import islice, repeat
from time import monotonic
from zlib import adler32, crc32

import lmdb

from kvstore.member.state.encoding.records import (
    BATCH_RECORDS,
    CHECKS,
    FLAGS_AT,
    HISTORY,
    KEYS,
    KV_AT,
    META,
    Buffer,
    is_bucket,
    joined,
    records_in,
)

TYPE_CHECKING = False  # instead of typing.TYPE_CHECKING, to save the import
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence
    from typing import Any

    Progress = Callable[[str, int], object]
    """A callback that receives the current activity and its progress in percent, about once per second."""

CHECK_SIZE = 5
SUMS_KEY, APPLIED_KEY = b"sums", b"applied"
_MASK = (1 << 64) - 1
_CHECK = struct.Struct("<BI")
_TAG = b"\x7d"
_TO_ZERO = 0x6DD90A9D
"""If any bytes are followed by (their CRC-32 XOR this number) in little-endian order, the CRC-32 of the whole is 0."""
_BATCHES_PER_COMMIT = 400
_COMMIT_BYTES_MAX = 8 << 20
PROGRESS_EVERY_S = 1.0


class Damaged(lmdb.CorruptedError):
    """The database is corrupt: its contents differ from what was written."""

    def __init__(self, what: str) -> None:
        super().__init__(f"MDB_CORRUPTED: {what}")


def checks_of(versions: Iterable[tuple[Buffer, Buffer]]) -> Iterator[bytes]:
    """Returns the checks of history entries, each given as its position and the remainder of its record."""
    owns, rests = zip(*versions)
    crcs = map(crc32, repeat(_TAG), map(crc32, rests, map(crc32, owns)))
    return map(_CHECK.pack, repeat(_TAG[0]), map(_TO_ZERO.__xor__, crcs))


def with_check(record: Buffer) -> bytes:
    return b"".join((record, *checks_of([(b"", record)])))


def has_check(stored: Buffer) -> bool:
    return not crc32(stored) and stored[-CHECK_SIZE] == _TAG[0]


def sum_of(items: Iterable[tuple[Buffer, Buffer]]) -> int:
    """Returns the sum of the checksums of LMDB (key, value) pairs."""
    return sum([adler32(value, adler32(key)) for key, value in items])


def sum_of_newest(items: Iterable[tuple[Buffer, Buffer]], end: int | None = -CHECK_SIZE) -> int:
    """Returns the checksum sum of entries in the table `keys` that are not buckets. Only the fields that clients can
    see are included. Pass None as `end` if the records have no checks."""
    return sum(
        [adler32(record[KV_AT:end], adler32(db_key)) for db_key, record in items if not record[FLAGS_AT]]
    )


def sum_of_keys(items: Sequence[tuple[Buffer, Buffer]]) -> tuple[int, int]:
    """Returns the checksum sum of entries in the table `keys`, and the number of records that have no check."""
    has_buckets = any(map(is_bucket, [db_key for db_key, _ in items]))
    if not has_buckets and not crc32(b"".join([stored for _, stored in items])):
        return sum_of_newest(items), 0
    total = unchecked = 0
    for db_key, value in items:
        for record in records_in(value) if is_bucket(db_key) else (value,):
            is_checked = has_check(record)
            total += sum_of_newest([(db_key, record)], -CHECK_SIZE if is_checked else None)
            unchecked += not is_checked
    return total, unchecked


def load_sums(txn: Any, tables: list[Any]) -> list[int]:
    """Returns the stored sum of each table, or 0 for a table that has none yet."""
    stored = txn.get(SUMS_KEY, db=tables[META])
    sums = [] if stored is None else _decode(stored)[0]
    return sums + [0] * (len(tables) - len(sums))


def store_sums(txn: Any, tables: list[Any], sums: list[int]) -> None:
    position = txn.get(APPLIED_KEY, default=b"", db=tables[META])
    encoded = struct.pack(f">B{len(sums)}Q", len(sums), *[each & _MASK for each in sums])
    txn.put(SUMS_KEY, encoded + position, db=tables[META])


def _decode(stored: Buffer) -> tuple[list[int], Buffer]:
    """Returns the sums, and the applied position at which they were computed."""
    end = 1 + 8 * stored[0]
    if end > len(stored):
        raise Damaged("the table checksums are truncated")
    return list(struct.unpack(f">{stored[0]}Q", stored[1:end])), stored[end:]


def is_vouched_for(txn: Any, tables: list[Any]) -> bool:
    """Returns whether the database was last written by a version that adds checks, so that every record has one."""
    stored = txn.get(SUMS_KEY, db=tables[META])
    position = txn.get(APPLIED_KEY, default=b"", db=tables[META])
    return stored is not None and _decode(stored)[1] == position


def check_database(env: Any, tables: list[Any], progress: Progress) -> None:
    """Reads the entire database and compares it with the stored sums. Adds the checks that are missing because an older
    version wrote the records. Raises Damaged."""
    # No sum covers LMDB's free list, and the only way to read that list is to copy the database.
    with open(os.devnull, "wb") as nowhere:
        try:
            env.copyfd(nowhere.fileno(), compact=True)
        except lmdb.Error as error:
            raise Damaged(f"the database cannot be copied: {error}") from None
    with env.begin() as txn:
        try:
            computed, unchecked, has_all = _sums_of_all(txn, tables, env.info()["last_pgno"], progress)
        except (lmdb.BadValsizeError, IndexError, ValueError, struct.error) as error:
            raise Damaged(f"an entry has an impossible size: {error}") from None
        stored = txn.get(SUMS_KEY, db=tables[META])
        position = txn.get(APPLIED_KEY, default=b"", db=tables[META])
    if stored is not None:
        computed[META] -= sum_of([(SUMS_KEY, stored)])
        expected, before = _decode(stored)
        damaged = _different(computed, expected)
        if not damaged and not unchecked:
            if len(expected) < len(tables):  # written by an older version, or _add_checks() was interrupted
                with env.begin(write=True) as txn:
                    store_sums(txn, tables, computed)
            if not has_all:
                _list_checks(env, tables, progress)
            return
        if position == before:
            raise Damaged("what is stored differs from what was written")
        moved = sum_of([(APPLIED_KEY, position)]) - sum_of([(APPLIED_KEY, before)])
        as_before = [*computed[:META], computed[META] - moved, *computed[META + 1 :]]
        if expected and not _different(as_before, expected):
            # Either only the position is corrupt, or a version without checks has applied entries that changed nothing
            # else. Restore the earlier position: the log still has the entries after it.
            computed = as_before
            with env.begin(write=True) as txn:
                txn.put(APPLIED_KEY, before, db=tables[META])
    if any(computed):
        _add_checks(env, tables, computed, progress, some_have=stored is not None)
        _list_checks(env, tables, progress)


def _different(computed: list[int], expected: list[int]) -> list[int]:
    """Returns the numbers of the tables whose sums differ. `expected` is shorter if an earlier version with fewer
    tables wrote it."""
    return [number for number, (one, other) in enumerate(zip(computed, expected)) if (one - other) & _MASK]


def _sums_of_all(
    txn: Any, tables: list[Any], last_page: int, progress: Progress
) -> tuple[list[int], int, bool]:
    """Computes the sums of all tables. Also looks up each entry by its key, because a corrupt branch page may misdirect
    lookups. Returns the sums, the number of records without a check, and whether the table `checks` is complete."""
    sums, unchecked, done = [0] * len(tables), 0, 0
    checks = txn.cursor(tables[CHECKS]).iternext()
    has_all = True
    stats = [txn.stat(table) for table in tables]
    pages = sum(each["branch_pages"] + each["leaf_pages"] + each["overflow_pages"] for each in stats)
    if pages > last_page:  # no sum covers LMDB's page counters, but the quota depends on them
        raise Damaged(f"the tables claim {pages} pages, and the file has only {last_page}")
    total_entries = sum(each["entries"] for each in stats)
    due = monotonic() + PROGRESS_EVERY_S
    for number, (table, stat) in enumerate(zip(tables, stats)):
        seek, remaining = txn.cursor(table), stat["entries"]
        items = txn.cursor(table).iternext()
        # Large values are in overflow pages. Read them in smaller batches, to limit memory use.
        batch_size = 8 if stat["overflow_pages"] else BATCH_RECORDS
        while batch := list(islice(items, batch_size)):
            if number == KEYS:
                total, without = sum_of_keys(batch)
                sums[number] += total
                unchecked += without
            elif number != CHECKS:
                sums[number] += sum_of(batch)
            if number == HISTORY and has_all:
                positions = [db_key for db_key, _ in batch]
                has_all = list(zip(positions, checks_of(batch))) == list(islice(checks, len(batch)))
            remaining -= len(batch)
            done += len(batch)
            if remaining < 0 or not all(map(seek.set_key, [db_key for db_key, _ in batch])):
                raise Damaged("entries cannot be found by their keys")
            if monotonic() > due:
                due = monotonic() + PROGRESS_EVERY_S
                progress("checking the database", 100 * done // total_entries)
        if remaining:
            raise Damaged(f"{remaining} entries are missing")
    return sums, unchecked, has_all and next(checks, None) is None


def _list_checks(env: Any, tables: list[Any], progress: Progress) -> None:
    """Rebuilds the table `checks`, in small transactions to limit memory use."""
    with env.begin(write=True) as txn:
        txn.drop(tables[CHECKS], delete=False)
    next_position, done = b"", 0
    while True:
        with env.begin(write=True) as txn:
            history, checks = txn.cursor(tables[HISTORY]), txn.cursor(tables[CHECKS])
            if not history.set_range(next_position):
                return
            items = history.iternext()
            for _ in range(_BATCHES_PER_COMMIT):
                if batch := list(islice(items, BATCH_RECORDS)):
                    positions = [position for position, _ in batch]
                    checks.putmulti(zip(positions, checks_of(batch)), append=True)
                    next_position = positions[-1] + b"\0"
                    done += len(batch)
            progress("adding checksums to the database", 100 * done // txn.stat(tables[HISTORY])["entries"])


def _add_checks(env: Any, tables: list[Any], sums: list[int], progress: Progress, *, some_have: bool) -> None:
    """Adds the missing checks to the table `keys`, in small transactions to limit memory use. If the process is killed,
    the work resumes at the next start. `some_have` means that some records may already have a check, because a version
    without checks has written to a database with checks, or an earlier call was interrupted."""

    def checked(record: Buffer) -> Buffer:
        if not has_check(record):
            return with_check(record)
        if not some_have:
            raise Damaged("the sums of the tables are missing")
        return record

    done, due, db_key = 0, monotonic() + PROGRESS_EVERY_S, b""
    while True:
        with env.begin(write=True) as txn:
            txn.put(SUMS_KEY, b"\0", db=tables[META])  # no sums, so is_vouched_for() is false
            cursor = txn.cursor(tables[KEYS])
            batch, size = [], 0
            if cursor.set_range(db_key):
                for db_key, stored in cursor.iternext():
                    is_many = is_bucket(db_key)
                    batch.append(
                        (db_key, joined(map(checked, records_in(stored))) if is_many else checked(stored))
                    )
                    size += len(stored)
                    if size > _COMMIT_BYTES_MAX:
                        break
            if not batch:
                store_sums(txn, tables, sums)
                return
            cursor.putmulti(batch)
            db_key += b"\0"
            done += len(batch)
            if monotonic() > due:
                due = monotonic() + PROGRESS_EVERY_S
                progress("adding checksums to the database", 100 * done // txn.stat(tables[KEYS])["entries"])
