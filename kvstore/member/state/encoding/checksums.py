"""Checksums of what is in LMDB, so that damage is found before it is served. The storage process imports this too, so
it needs only the standard library and lmdb.

Each record in the table `keys` ends with a check of CHECK_SIZE bytes, chosen so that the CRC-32 of record and check is
0. That of any number of them in a row is 0 as well, so a whole range is checked at once. The check has the form of a
protobuf field that KeyValue does not have: versions of kvstore without checks can read and replace such records.

The table `checks` has the CRC-32 of every version in the history, so that older ones are checked, too. It has the same
positions, so it also shows whether one is missing.

The meta table has the sum of the checksums of all entries, for each table but `checks`. It also shows if an entry is
missing, or is an older one, because a page of LMDB's own structure is damaged. That of `keys` covers what clients see
of existing keys, so it is equal on all members with the same state.

    check := 0x7D (field 15, fixed32) | u32 (little-endian)
    b"sums" -> number of tables u8 | for each the sum of the Adler-32 of its entries but this one, u64 |
               b"applied" as of then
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
    """Called about once a second with what is done, and how much of it, in percent."""

CHECK_SIZE = 5
SUMS_KEY, APPLIED_KEY = b"sums", b"applied"
_MASK = (1 << 64) - 1
_CHECK = struct.Struct("<BI")
_TAG = b"\x7d"
_TO_ZERO = 0x6DD90A9D
"""The CRC-32 of any bytes, followed by that CRC xor this number in little-endian order, is 0."""
_BATCHES_PER_COMMIT = 400
_COMMIT_BYTES_MAX = 8 << 20
PROGRESS_EVERY_S = 1.0


class Damaged(lmdb.CorruptedError):
    """The database is not as it was written."""

    def __init__(self, what: str) -> None:
        super().__init__(f"MDB_CORRUPTED: {what}")


def checks_of(versions: Iterable[tuple[Buffer, Buffer]]) -> Iterator[bytes]:
    """For entries of the history: positions, and the rest of their records."""
    owns, rests = zip(*versions)
    crcs = map(crc32, repeat(_TAG), map(crc32, rests, map(crc32, owns)))
    return map(_CHECK.pack, repeat(_TAG[0]), map(_TO_ZERO.__xor__, crcs))


def with_check(record: Buffer) -> bytes:
    return b"".join((record, *checks_of([(b"", record)])))


def has_check(stored: Buffer) -> bool:
    return not crc32(stored) and stored[-CHECK_SIZE] == _TAG[0]


def sum_of(items: Iterable[tuple[Buffer, Buffer]]) -> int:
    """items: keys and values of LMDB."""
    return sum([adler32(value, adler32(key)) for key, value in items])


def sum_of_newest(items: Iterable[tuple[Buffer, Buffer]], end: int | None = -CHECK_SIZE) -> int:
    """For entries of the table `keys` that are no buckets: what clients see. end: None if they have no checks."""
    return sum([adler32(each[KV_AT:end], adler32(place)) for place, each in items if not each[FLAGS_AT]])


def sum_of_keys(items: Sequence[tuple[Buffer, Buffer]]) -> tuple[int, int]:
    """For entries of the table `keys`. Returns also how many records have no check."""
    has_buckets = any(map(is_bucket, [place for place, _ in items]))
    if not has_buckets and not crc32(b"".join([stored for _, stored in items])):
        return sum_of_newest(items), 0
    total = unchecked = 0
    for place, each in items:
        for record in records_in(each) if is_bucket(place) else (each,):
            is_checked = has_check(record)
            total += sum_of_newest([(place, record)], -CHECK_SIZE if is_checked else None)
            unchecked += not is_checked
    return total, unchecked


def load_sums(txn: Any, tables: list[Any]) -> list[int]:
    """0 for tables that are new."""
    stored = txn.get(SUMS_KEY, db=tables[META])
    sums = [] if stored is None else _decode(stored)[0]
    return sums + [0] * (len(tables) - len(sums))


def store_sums(txn: Any, tables: list[Any], sums: list[int]) -> None:
    position = txn.get(APPLIED_KEY, default=b"", db=tables[META])
    encoded = struct.pack(f">B{len(sums)}Q", len(sums), *[each & _MASK for each in sums])
    txn.put(SUMS_KEY, encoded + position, db=tables[META])


def _decode(stored: Buffer) -> tuple[list[int], Buffer]:
    """The sums, and the position that they are for."""
    end = 1 + 8 * stored[0]
    if end > len(stored):
        raise Damaged("the sums of the tables are cut off")
    return list(struct.unpack(f">{stored[0]}Q", stored[1:end])), stored[end:]


def is_vouched_for(txn: Any, tables: list[Any]) -> bool:
    """Whether the database was last written by a version that adds checks: every record has one."""
    stored = txn.get(SUMS_KEY, db=tables[META])
    position = txn.get(APPLIED_KEY, default=b"", db=tables[META])
    return stored is not None and _decode(stored)[1] == position


def check_database(env: Any, tables: list[Any], progress: Progress) -> None:
    """Reads everything, and compares it with the stored sums. Adds checks where a version without them has written.
    Raises Damaged."""
    with open(os.devnull, "wb") as nowhere:  # LMDB's list of free pages is in no sum: only a copy reads it
        try:
            env.copyfd(nowhere.fileno(), compact=True)
        except lmdb.Error as error:
            raise Damaged(f"it cannot be copied: {error}") from None
    with env.begin() as txn:
        try:
            found, unchecked, has_all = _sums_of_all(txn, tables, env.info()["last_pgno"], progress)
        except (lmdb.BadValsizeError, IndexError, ValueError, struct.error) as error:
            raise Damaged(f"an entry has an impossible size: {error}") from None
        stored = txn.get(SUMS_KEY, db=tables[META])
        position = txn.get(APPLIED_KEY, default=b"", db=tables[META])
    if stored is not None:
        found[META] -= sum_of([(SUMS_KEY, stored)])
        wanted, before = _decode(stored)
        damaged = _different(found, wanted)
        if not damaged and not unchecked:
            if len(wanted) < len(tables):  # by an earlier version, or _add_checks() was interrupted
                with env.begin(write=True) as txn:
                    store_sums(txn, tables, found)
            if not has_all:
                _list_checks(env, tables, progress)
            return
        if position == before:
            raise Damaged("what is stored differs from what was written")
        moved = sum_of([(APPLIED_KEY, position)]) - sum_of([(APPLIED_KEY, before)])
        as_before = [*found[:META], found[META] - moved, *found[META + 1 :]]
        if wanted and not _different(as_before, wanted):
            # Only the position is damaged, or a version without checks has applied entries that changed nothing else.
            # The log has what follows the position before.
            found = as_before
            with env.begin(write=True) as txn:
                txn.put(APPLIED_KEY, before, db=tables[META])
    if any(found):
        _add_checks(env, tables, found, progress, some_have=stored is not None)
        _list_checks(env, tables, progress)


def _different(found: list[int], wanted: list[int]) -> list[int]:
    """The numbers of the tables whose sums differ. An earlier version knows fewer tables."""
    return [number for number, (one, other) in enumerate(zip(found, wanted)) if (one - other) & _MASK]


def _sums_of_all(
    txn: Any, tables: list[Any], last_page: int, progress: Progress
) -> tuple[list[int], int, bool]:
    """Also finds each entry by its key, because damaged branches of the tree may lead elsewhere. Returns the sums, how
    many records have no check, and whether `checks` has what it should."""
    sums, unchecked, done = [0] * len(tables), 0, 0
    checks = txn.cursor(tables[CHECKS]).iternext()
    has_all = True
    stats = [txn.stat(table) for table in tables]
    pages = sum(each["branch_pages"] + each["leaf_pages"] + each["overflow_pages"] for each in stats)
    if pages > last_page:  # LMDB's counters are part of no sum, and the quota is compared with them
        raise Damaged(f"the tables have {pages} pages, and the file {last_page}")
    whole = sum(each["entries"] for each in stats)
    due = monotonic() + PROGRESS_EVERY_S
    for number, (table, stat) in enumerate(zip(tables, stats)):
        seek, left = txn.cursor(table), stat["entries"]
        items = txn.cursor(table).iternext()
        # Large values have pages of their own. Then fewer are read at once, as each takes memory.
        batch_size = 8 if stat["overflow_pages"] else BATCH_RECORDS
        while some := list(islice(items, batch_size)):
            if number == KEYS:
                total, without = sum_of_keys(some)
                sums[number] += total
                unchecked += without
            elif number != CHECKS:
                sums[number] += sum_of(some)
            if number == HISTORY and has_all:
                places = [place for place, _ in some]
                has_all = list(zip(places, checks_of(some))) == list(islice(checks, len(some)))
            left -= len(some)
            done += len(some)
            if left < 0 or not all(map(seek.set_key, [place for place, _ in some])):
                raise Damaged("entries cannot be found by their keys")
            if monotonic() > due:
                due = monotonic() + PROGRESS_EVERY_S
                progress("checking the database", 100 * done // whole)
        if left:
            raise Damaged(f"{left} entries are missing")
    return sums, unchecked, has_all and next(checks, None) is None


def _list_checks(env: Any, tables: list[Any], progress: Progress) -> None:
    """Writes the table `checks` anew, in transactions that take little memory."""
    with env.begin(write=True) as txn:
        txn.drop(tables[CHECKS], delete=False)
    place, done = b"", 0
    while True:
        with env.begin(write=True) as txn:
            history, checks = txn.cursor(tables[HISTORY]), txn.cursor(tables[CHECKS])
            if not history.set_range(place):
                return
            items = history.iternext()
            for _ in range(_BATCHES_PER_COMMIT):
                if some := list(islice(items, BATCH_RECORDS)):
                    places = [each for each, _ in some]
                    checks.putmulti(zip(places, checks_of(some)), append=True)
                    place = places[-1] + b"\0"
                    done += len(some)
            progress("adding checksums to the database", 100 * done // txn.stat(tables[HISTORY])["entries"])


def _add_checks(env: Any, tables: list[Any], sums: list[int], progress: Progress, *, some_have: bool) -> None:
    """In many small transactions, which take little memory. If the process is killed, the next start goes on.
    some_have: a version without checks has written to a database with checks, or an earlier call was interrupted."""

    def checked(record: Buffer) -> Buffer:
        if not has_check(record):
            return with_check(record)
        if not some_have:
            raise Damaged("the sums of the tables are missing")
        return record

    done, due, place = 0, monotonic() + PROGRESS_EVERY_S, b""
    while True:
        with env.begin(write=True) as txn:
            txn.put(SUMS_KEY, b"\0", db=tables[META])  # no sums: not vouched for
            cursor = txn.cursor(tables[KEYS])
            some, size = [], 0
            if cursor.set_range(place):
                for place, stored in cursor.iternext():
                    is_many = is_bucket(place)
                    some.append(
                        (place, joined(map(checked, records_in(stored))) if is_many else checked(stored))
                    )
                    size += len(stored)
                    if size > _COMMIT_BYTES_MAX:
                        break
            if not some:
                store_sums(txn, tables, sums)
                return
            cursor.putmulti(some)
            place += b"\0"
            done += len(some)
            if monotonic() > due:
                due = monotonic() + PROGRESS_EVERY_S
                progress("adding checksums to the database", 100 * done // txn.stat(tables[KEYS])["entries"])
