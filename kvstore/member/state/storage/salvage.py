"""Rebuilds an intact database from a corrupt one. Runs in a separate process, because corruption may crash LMDB.

The newest version of each key is stored twice, in the tables `history` and `keys`, so either table can be rebuilt from
the other. The exception is the body of a split record (encoding/large_records.py), which is stored once: its CRC-32
can only correct a single byte. The table checksums prove that the result matches what was originally written. The
result has only whole records.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from itertools import islice
from typing import Any, Final

import lmdb

from kvstore.member.state.encoding.checksums import (
    CHECK_SIZE,
    SUMS_KEY,
    Damaged,
    load_sums,
    store_sums,
    sum_of,
    sum_of_keys,
    with_check,
)
from kvstore.member.state.encoding.large_records import WHOLE_BYTES_MAX, whole_entries
from kvstore.member.state.encoding.records import (
    BATCH_RECORDS,
    BODIES,
    CHANGES,
    CHECKS,
    FLAGS_AT,
    HISTORY,
    KEYS,
    KV_AT,
    LEASE_KEYS,
    META,
    TABLES,
    is_bucket,
    key_of,
    records_in,
)
from kvstore.member.state.storage.process import open_environment, open_tables, store_latest
from kvstore.member.state.storage.tables import APPLIED, APPLIED_KEY, Applied, attachment
from kvstore.pb.mvccpb_pb2 import KeyValue
from kvstore.shared.crc import crc32

MAP_BYTES: Final = 1 << 40
MADE_AGAIN: Final = {HISTORY, KEYS, LEASE_KEYS}


def salvage(damaged: str, target: str, *, may_lose: bool) -> bool:
    """Rebuilds the database in a new file `target`. With `may_lose`, a corrupt history or change log is dropped;
    dropping the history is equivalent to a compaction. Returns whether anything was dropped. Raises Damaged if other
    data is lost."""
    source = open_environment(damaged, map_bytes=MAP_BYTES, sync=False, read_only=True)
    new = open_environment(target, map_bytes=MAP_BYTES, sync=False)
    tables = open_tables(new, create=True)
    damaged_tables = [_opened(source, name) for name in TABLES]
    if damaged_tables[BODIES] is None:
        del damaged_tables[BODIES]
    with source.begin() as txn:
        expected = load_sums(txn, damaged_tables)
        sums = [
            # CHECKS is rebuilt on open, and the bodies are copied as parts of their records.
            0 if number in (CHECKS, BODIES) else _copied(txn, damaged_tables, new, tables, number)
            for number in range(len(TABLES))
        ]
    lost = {number for number in range(BODIES) if sums[number] != expected[number]}
    if not lost <= (MADE_AGAIN | {CHANGES} if may_lose else MADE_AGAIN) or {HISTORY, KEYS} <= lost:
        raise Damaged(f"lost: {', '.join(TABLES[number].decode() for number in sorted(lost))}")
    left_out = {CHANGES} & lost if may_lose else set()
    with new.begin(write=True) as txn:
        if HISTORY in lost:
            _add_newest(txn, tables)
            sums[HISTORY] = sum_of(txn.cursor(tables[HISTORY]))
            if may_lose and sums[HISTORY] != expected[HISTORY]:
                left_out.add(HISTORY)
        if KEYS in lost:
            txn.drop(tables[KEYS], delete=False)
            sums[KEYS] = _newest_of_history(txn, tables)
        if LEASE_KEYS in lost:
            txn.drop(tables[LEASE_KEYS], delete=False)
            sums[LEASE_KEYS] = _attached(txn, tables)
        if HISTORY in left_out:
            sums[HISTORY], sums[META] = _compact(txn, tables)
        if CHANGES in left_out:
            txn.drop(tables[CHANGES], delete=False)
            sums[CHANGES] = 0
        if any(sums[number] != expected[number] for number in lost - left_out):
            raise Damaged("the recoverable data does not add up to the stored checksums")
        store_sums(txn, tables, sums)
    new.sync(True)
    new.close()
    os.unlink(target + "-lock")
    return bool(left_out)


def _opened(source: Any, name: bytes) -> Any:
    try:
        return source.open_db(name, create=False)
    except lmdb.Error:
        return None


def _copied(reading: Any, originals: list[Any], new: Any, tables: list[Any], number: int) -> int:
    """Copies the readable part of a table. Returns the table's checksum, or -1 after an error."""
    total = 0
    if originals[number] is None:
        return -1

    def items() -> Iterator[tuple[bytes, bytes]]:
        nonlocal total
        for db_key, stored in whole_entries(reading, originals, number):
            if number == KEYS:
                if len(stored) > WHOLE_BYTES_MAX and not is_bucket(db_key):
                    stored = corrected(stored)
                checksum, unchecked = sum_of_keys([(db_key, stored)])
                if unchecked:
                    raise Damaged("a record differs from its check")
                total += checksum
            elif number != META or db_key != SUMS_KEY:
                total += sum_of([(db_key, stored)])
            else:
                continue
            yield db_key, stored

    try:
        with new.begin(write=True) as txn:
            copied, added = txn.cursor(tables[number]).putmulti(items(), append=True)
            return total if copied == added else -1
    except lmdb.Error:
        return -1


def corrected(stored: bytes) -> bytes:
    """Corrects one corrupt byte in a record that ends with its check. Any other corruption stays, or in rare cases is
    miscorrected, so the caller must still compare the table checksums.

    A CRC is linear: the CRC-32 of the corrupt record depends only on the error, and on the number of bytes after it.
    Running the CRC backwards over zero bytes therefore leads to the error itself, at the error's offset."""
    error = crc32(stored)
    if not error:
        return stored
    steps = [crc32(bytes((byte,)), 0xFFFF_FFFF) ^ 0xFFFF_FFFF for byte in range(256)]
    undo = {step >> 24: (step, byte) for byte, step in enumerate(steps)}
    candidates = []
    for at in reversed(range(len(stored))):
        step, byte = undo[error >> 24]
        error = (error ^ step) << 8 | byte
        if error < 256:
            candidates.append((error.bit_count(), at, error))
    if not candidates:
        return stored
    _, at, error = min(candidates)  # the fewest flipped bits are the most likely
    return stored[:at] + bytes((stored[at] ^ error,)) + stored[at + 1 :]


def _add_newest(txn: Any, tables: list[Any]) -> None:
    """Adds the newest version of each key to the history, replacing any corrupt copy."""
    for _, record in _newest(txn, tables):
        txn.put(record[:12], record[12:], db=tables[HISTORY])


def _compact(txn: Any, tables: list[Any]) -> tuple[int, int]:
    """Keeps only the newest versions in the history. Returns the checksums of the history and of the meta table."""
    txn.drop(tables[HISTORY], delete=False)
    _add_newest(txn, tables)
    applied = Applied(*APPLIED.unpack(txn.get(APPLIED_KEY, db=tables[META])))
    applied = applied._replace(compact_revision=applied.revision, compacted_to=applied.revision)
    txn.put(APPLIED_KEY, APPLIED.pack(*applied), db=tables[META])
    return sum_of(txn.cursor(tables[HISTORY])), sum_of(txn.cursor(tables[META]))


def _newest_of_history(txn: Any, tables: list[Any]) -> int:
    total, items = 0, txn.cursor(tables[HISTORY]).iternext()
    while batch := [own + rest for own, rest in islice(items, BATCH_RECORDS)]:
        total += store_latest(txn, tables[KEYS], {key_of(record): with_check(record) for record in batch}, {})
    return total


def _attached(txn: Any, tables: list[Any]) -> int:
    total = 0
    for key, record in _newest(txn, tables):
        lease = 0 if record[FLAGS_AT] else KeyValue.FromString(record[KV_AT:]).lease
        if lease:
            db_key, content = attachment(lease, key)
            txn.put(db_key, content, db=tables[LEASE_KEYS])
            total += sum_of([(db_key, content)])
    return total


def _newest(txn: Any, tables: list[Any]) -> Iterator[tuple[bytes, bytes]]:
    for db_key, stored in txn.cursor(tables[KEYS]).iternext():
        for record in records_in(stored) if is_bucket(db_key) else (stored,):
            yield key_of(record), bytes(record[:-CHECK_SIZE])


def main() -> None:
    """argv: the corrupt file, the new file, and a nonempty string if the history may be dropped. On failure, prints one
    line and exits."""
    damaged, target, may_lose = sys.argv[1:4]
    try:
        salvage(damaged, target, may_lose=bool(may_lose))
    except (lmdb.Error, ValueError, IndexError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
