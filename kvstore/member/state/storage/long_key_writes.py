"""Writes the newest versions of keys of more than SHORT_MAX bytes, and converts buckets to trees. The storage process
imports this module. encoding/records.py describes buckets, and encoding/long_keys.py trees.

The records in trees count towards the checksum of the table `long_keys` exactly as they would count towards that of
`keys` in a bucket. The total of the two checksums therefore does not depend on the format.
"""

lazy from collections.abc import Iterator
lazy from typing import Any

from kvstore.member.state.encoding.checksums import (
    FEATURE_VERSION_KEY,
    Damaged,
    has_check,
    load_sums,
    store_sums,
    sum_of,
    sum_of_newest,
)
from kvstore.member.state.encoding.long_keys import (
    HASH_BYTES,
    TREE_VERSION,
    branch_value,
    has_level,
    leaf_of,
    may_have_trees,
    path_of,
)
from kvstore.member.state.encoding.records import (
    KEYS,
    LONG_KEYS,
    META,
    POSITION_SIZE,
    Buffer,
    index_in,
    is_bucket,
    is_shared,
    joined,
    key_of,
    offsets_in,
    place_of,
    record_at,
    records_in,
)

type Changes = dict[bytes, bytes]
"""Maps each key to its new record with the check. A bare position instead of a record removes the key, provided
that its newest record is at this position."""

CONVERTED_KEY = b"converted"
"""The key in the meta table that marks a database in format 3 in which no bucket has several records."""
CONVERSION_BYTES = 1 << 20
"""The size of the records that one transaction of a conversion copies. LMDB holds a transaction in memory."""


def store_long_keys(txn: Any, tables: list[Any], changes: Changes, sums: list[int], *, trees: bool) -> None:
    """Stores changes of long keys, and updates the table checksums in `sums`. With `trees`, a place that gets a second
    key becomes the root of a tree."""
    by_place: dict[bytes, Changes] = {}
    for key in sorted(changes):
        by_place.setdefault(place_of(key), {})[key] = changes[key]
    for place, place_changes in by_place.items():
        bucket = txn.get(place, db=tables[KEYS])
        if bucket != b"":
            if not trees or not _has_several_keys(bucket or b"", place_changes):
                bucket = _changed_bucket(place, memoryview(bucket or b""), place_changes, sums)
                if bucket:
                    txn.put(place, bucket, db=tables[KEYS])
                else:
                    txn.delete(place, db=tables[KEYS])
                continue
            moved_sum = sum(_copy(txn, tables, place, record) for record in records_in(bucket or b""))
            _replace_by_root(txn, tables, place, moved_sum, sums)
        _change_tree(txn, tables, place, place_changes, sums)


def _has_several_keys(bucket: bytes, changes: Changes) -> bool:
    new_keys = [key for key, change in changes.items() if len(change) > POSITION_SIZE]
    return len({*map(key_of, records_in(bucket)), *new_keys}) > 1


def _changed_bucket(place: bytes, bucket: memoryview, changes: Changes, sums: list[int]) -> bytes:
    """Returns the bucket after the changes, which must be in key order. Does not decode the unchanged records, because
    a large bucket would then take several times its size in memory."""
    offsets, copied_to = offsets_in(bucket), 0
    parts: list[Buffer] = []
    for key, change in changes.items():
        index, is_present = index_in(bucket, offsets, key, key_of)
        is_removal = len(change) == POSITION_SIZE
        if is_present:
            replaced = record_at(bucket, offsets, index)
            if is_removal and replaced[:POSITION_SIZE] != change:
                continue
            sums[KEYS] -= sum_of_newest([(place, replaced)])
        parts.append(bucket[copied_to : offsets[index]])
        copied_to = offsets[index + is_present]
        if not is_removal:
            parts.append(joined([change]))
            sums[KEYS] += sum_of_newest([(place, change)])
    return b"".join([*parts, bucket[copied_to:]])


def _change_tree(txn: Any, tables: list[Any], place: bytes, changes: Changes, sums: list[int]) -> None:
    table, is_empty = tables[LONG_KEYS], False
    for key, change in changes.items():
        if len(change) > POSITION_SIZE:
            replaced, is_empty = _put(txn, table, key, change), False
            sums[LONG_KEYS] += sum_of_newest([(place, change)])
            if replaced is not None:
                sums[LONG_KEYS] -= sum_of_newest([(place, replaced)])
        elif txn.get(leaf_of(key), b"", table)[:POSITION_SIZE] == change:
            is_empty = _remove(txn, table, key)  # only tombstones are removed, and they are in no checksum
    if is_empty:
        txn.delete(place, db=tables[KEYS])


def _put(txn: Any, table: Any, key: bytes, stored: Buffer) -> bytes | None:
    """Stores a record in its leaf, and returns the record that it replaces."""
    *branches, leaf = path_of(key)
    for branch in branches:
        txn.put(branch, branch_value(branch), overwrite=False, db=table)
    replaced: bytes | None = txn.replace(leaf, stored, db=table)
    return replaced


def _remove(txn: Any, table: Any, key: bytes) -> bool:
    """Removes a leaf and the branches that it leaves empty. Returns whether the whole tree is empty."""
    cursor = txn.cursor(table)
    for db_key in reversed(path_of(key)):
        txn.delete(db_key, db=table)
        if has_level(cursor, db_key[:HASH_BYTES]):
            return False
    return True


def _copy(txn: Any, tables: list[Any], place: bytes, record: Buffer) -> int:
    """Copies a record from a bucket to its leaf, and returns its contribution to a checksum. Raises Damaged."""
    if not has_check(record) or place_of(key := key_of(record)) != place:
        raise Damaged("a bucket of long keys does not match its checksums")
    _put(txn, tables[LONG_KEYS], key, record)
    return sum_of_newest([(place, record)])


def _replace_by_root(txn: Any, tables: list[Any], place: bytes, moved_sum: int, sums: list[int]) -> None:
    """Replaces a bucket whose records have all been copied. `moved_sum` is their contribution to a checksum."""
    txn.put(place, b"", db=tables[KEYS])
    sums[KEYS] -= moved_sum
    sums[LONG_KEYS] += moved_sum


def needs_conversion(txn: Any, tables: list[Any]) -> bool:
    """Returns whether the database is in format 3, but may still have buckets with several records."""
    return may_have_trees(txn, tables) and txn.get(CONVERTED_KEY, db=tables[META]) is None


def convert_buckets(env: Any, tables: list[Any]) -> None:
    """Switches the database to format 3, and converts every bucket with several records to a tree. Raises Damaged.

    The conversion takes many small transactions, so that its memory does not depend on the size of a bucket. Each of
    them leaves the same keys readable, because a bucket is replaced only after all its records are copied. After a
    crash, the conversion must be repeated before any key is written, or the copies would become stale."""
    with env.begin(buffers=True) as source:  # returns views, so that no bucket is copied into memory
        records = _shared_records(source, tables)
        moved_sum, is_finished = 0, False
        while not is_finished:
            with env.begin(write=True) as txn:
                sums, size = load_sums(txn, tables), 0
                if not may_have_trees(txn, tables):
                    _put_meta(txn, tables, FEATURE_VERSION_KEY, TREE_VERSION.to_bytes(8, "big"), sums)
                for place, record in records:
                    if record is None:
                        _replace_by_root(txn, tables, place, moved_sum, sums)
                        moved_sum = 0
                        continue
                    moved_sum += _copy(txn, tables, place, record)
                    size += len(record)
                    if size >= CONVERSION_BYTES:
                        break
                else:
                    _put_meta(txn, tables, CONVERTED_KEY, b"", sums)
                    is_finished = True
                store_sums(txn, tables, sums)


def _shared_records(txn: Any, tables: list[Any]) -> Iterator[tuple[bytes, Buffer | None]]:
    """Yields (place, record) for the buckets with several records, and (place, None) at the end of each bucket."""
    for place in map(bytes, filter(is_bucket, txn.cursor(tables[KEYS]).iternext(values=False))):
        bucket = txn.get(place, db=tables[KEYS])
        if is_shared(bucket):
            yield from ((place, record) for record in records_in(bucket))
            yield place, None


def _put_meta(txn: Any, tables: list[Any], key: bytes, value: bytes, sums: list[int]) -> None:
    replaced = txn.replace(key, value, db=tables[META])
    sums[META] += sum_of([(key, value)]) - (0 if replaced is None else sum_of([(key, replaced)]))
