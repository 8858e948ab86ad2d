"""Reads the newest versions of keys of more than SHORT_MAX bytes for a Reader, from buckets (encoding/records.py) and
from trees (encoding/long_keys.py).

Each method takes the transaction through which the caller has read the table `keys`, because a root and its tree must
come from the same commit.
"""

from collections.abc import Callable, Iterator
from typing import Any, Final

from kvstore.member.state.encoding.checksums import CHECK_SIZE, Damaged
from kvstore.member.state.encoding.long_keys import (
    HASH_BYTES,
    leaf_of,
    stored_key,
    tree_entries,
    verify_entry,
    verify_root,
)
from kvstore.member.state.encoding.records import (
    LONG_KEYS,
    SHORT_MAX,
    Buffer,
    LongKeys,
    index_in,
    offsets_in,
    place_of,
    record_at,
)

LARGE_BYTES: Final = 4 << 10
"""A record above this size is not verified when keys are only counted, because that would read all its pages."""
_INDEXED_RECORDS_MIN: Final = 16
"""The offsets of a bucket with at least this many records are kept until the next commit."""


class LongKeyReader:
    """Reads the records at a place, which is the LMDB key that long keys with the same first bytes share. `entry` is
    the value at that place: a bucket, or an empty root. All methods raise Damaged."""

    def __init__(self, tables: list[Any], verified: Callable[[Buffer], Buffer]) -> None:
        """`verified` verifies a stored record, and returns it without its check."""
        self._tables = tables
        self._verified = verified
        self._offsets: dict[tuple[int, bytes], list[int]] = {}  # by transaction ID and place
        self._verified_gap = b"", b""  # the last two neighboring leaves that _check_gap() verified
        self.has_read_shared_bucket = False
        """Whether any read has met a bucket with several records, which format 3 would store as a tree."""

    def renew(self) -> None:
        """Forgets what is known about the previous commit."""
        self._offsets.clear()
        self._verified_gap = b"", b""

    def latest(self, txn: Any, key: bytes, entry: Buffer) -> bytes | None:
        """Returns the key's newest record, which may be a tombstone."""
        place = place_of(key)
        if len(entry):
            offsets = self._offsets_in(txn, place, entry)
            index, is_present = index_in(entry, offsets, key, self._verified_key)
            return bytes(self._verified(record_at(entry, offsets, index))) if is_present else None
        leaf = leaf_of(key)
        stored = txn.get(leaf, None, self._table())
        if stored is None:
            self._check_gap(txn, place, leaf)
            return None
        record = bytes(self._verified(stored))
        if stored_key(record) != key:
            raise Damaged(f"the entry for {key!r} holds a different key")
        return record

    def size_of(self, txn: Any, key: bytes, entry: Buffer) -> int:
        """Returns the stored size of the key's newest record, or 0 if it has none. Does not verify the record."""
        if not len(entry):
            return len(txn.get(leaf_of(key), b"", self._table()))
        offsets = self._offsets_in(txn, place_of(key), entry)
        index, is_present = index_in(entry, offsets, key, stored_key)
        return offsets[index + 1] - offsets[index] if is_present else 0

    def keys(
        self, txn: Any, place: bytes, entry: Buffer, start: bytes, to_count: bool
    ) -> Iterator[tuple[bytes, Buffer]]:
        """Yields (key, newest record) in order, from `start` on. Reader.keys() describes `to_count`."""
        if not len(entry):
            for key, stored in tree_entries(txn, self._table(), place, start):
                is_skipped = to_count and len(stored) > LARGE_BYTES
                yield key, stored[:-CHECK_SIZE] if is_skipped else self._verified(stored)
            return
        offsets, prefix = self._offsets_in(txn, place, entry), place[:SHORT_MAX]
        first = index_in(entry, offsets, start, self._verified_key)[0] if start.startswith(prefix) else 0
        for index in range(first, len(offsets) - 1):
            record = self._verified(record_at(entry, offsets, index))
            key = stored_key(record)
            if place_of(key) != place:
                raise Damaged(f"the entry for {key!r} is stored under a different key")
            yield key, record

    def with_trees(
        self, txn: Any, entries: Iterator[tuple[bytes, bytes]], start: bytes, end: bytes | None
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yields entries of the table `keys`, with each root below `end` replaced by (key, record with its check) for
        the keys of its tree from `start` on. Does not verify the checks. Raises LongKeys at a bucket below `end`."""
        for entry in entries:
            db_key = entry[0]
            if len(db_key) <= SHORT_MAX or (end is not None and db_key >= end):
                yield entry
            elif entry[1]:
                raise LongKeys
            else:
                leaves: Any = tree_entries(txn, self._table(), db_key, start)  # `txn` returns bytes
                for leaf in leaves:
                    key: bytes = leaf[0]
                    yield leaf
                    if end is not None and key >= end:
                        return  # otherwise the caller would fill its batch with keys that it discards

    def verify_root(self, txn: Any, place: bytes) -> None:
        """Verifies that the root at a place has a tree."""
        verify_root(txn.cursor(self._table()), place)

    def _check_gap(self, txn: Any, place: bytes, leaf: bytes) -> None:
        """Verifies that a leaf is really absent, by checking its neighbors, as Reader does for a short key."""
        before, after = self._verified_gap
        digest = leaf[:HASH_BYTES]
        if before < leaf < after and before.startswith(digest):
            return
        cursor = txn.cursor(self._table())
        before, after = b"", b"\xff" * (len(leaf) + 1)
        has_next = cursor.set_range(leaf)
        if has_next:
            after = bytes(cursor.key())
            verify_entry(after, cursor.value())
        if cursor.prev() if has_next else cursor.last():
            before = bytes(cursor.key())
            verify_entry(before, cursor.value())
        if not before < leaf < after:
            raise Damaged("a tree of long keys is out of order")
        if not before.startswith(digest):
            verify_root(cursor, place)
        self._verified_gap = before, after

    def _offsets_in(self, txn: Any, place: bytes, bucket: Buffer) -> list[int]:
        name = txn.id(), place
        offsets = self._offsets.get(name)
        if offsets is None:
            try:
                offsets = offsets_in(bucket)
            except ValueError:
                raise Damaged("a bucket of long keys cannot be decoded") from None
            if len(offsets) > 2:
                self.has_read_shared_bucket = True
            if len(offsets) > _INDEXED_RECORDS_MIN:
                self._offsets[name] = offsets
        return offsets

    def _verified_key(self, stored: Buffer) -> bytes:
        return stored_key(self._verified(stored))

    def _table(self) -> Any:
        if len(self._tables) <= LONG_KEYS:
            raise Damaged("the table of long keys is missing")
        return self._tables[LONG_KEYS]
