"""Reads committed data from LMDB, with a read transaction that is renewed after each commit.

Returned views point into the memory map and are valid until renew(), so callers must copy what they keep. The machine
renews the transaction after every commit, because an old one would prevent LMDB from reusing pages.

Keys and their versions are checked when they are read (checksums.py). Reads of damaged ones raise Damaged.
"""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections.abc import Callable, Iterator
from functools import cache
from itertools import accumulate, islice
from operator import itemgetter
from typing import Any, Final, NamedTuple, TypeVar
from zlib import crc32

from kvstore.member.state.encoding.checksums import CHECK_SIZE, Damaged, is_vouched_for
from kvstore.member.state.encoding.key_ranges import Bounds
from kvstore.member.state.encoding.records import (
    CHANGES,
    CHECKS,
    FLAGS_AT,
    HISTORY,
    KEYS,
    KV_AT,
    SHORT_MAX,
    Buffer,
    LongKeys,
    is_bucket,
    key_of,
    place_of,
    records_in,
)
from kvstore.member.state.storage.range_cache import Pairs, RangeCache

_KEY_OF: Final = itemgetter(0)
_RECORD_OF: Final = itemgetter(1)
_FLAGS_OF: Final = itemgetter(FLAGS_AT)
_KV_OF: Final = itemgetter(slice(KV_AT, None))
_STORED_KV_OF: Final = itemgetter(slice(KV_AT, -CHECK_SIZE))
_CHECKED_TOGETHER_BYTES: Final = 64 << 10
_LARGE_BYTES: Final = 4 << 10
_FIRST_BATCH: Final = 8
_BATCH_MAX: Final = 128
_FEW_PAGES: Final = 128
Entries = Iterator[tuple[bytes, bytes]]
Item = TypeVar("Item", bound=tuple[Buffer, Buffer])


class Sizes(NamedTuple):
    """In bytes. used: what the data would take in etcd, whose index of the keys is in memory. stored: what it takes in
    the file."""

    used: int
    stored: int


class Reader:
    def __init__(self, env: Any, tables: list[Any]) -> None:
        self.env = env
        self._tables = tables
        self._txn = env.begin(buffers=True)
        # A second transaction that returns bytes, which are cheaper than views for small records. It may see another
        # commit than the first one. That is harmless: the write buffer still has the same data and takes precedence.
        self._copying = env.begin()
        self._keys = tables[KEYS]
        self._history, self._checks = tables[HISTORY], tables[CHECKS]
        self._key_stat: dict[str, int] | None = None
        self._cache = RangeCache()  # of what _copying sees
        self._gap = b"", b""  # there is no key between these two

    def renew(self, *, map_anew: bool = False) -> None:
        """Makes everything committed so far visible, and invalidates all views. map_anew: maps the file again, which
        releases the memory of pages that were read; nobody else may use this environment meanwhile."""
        self._txn.abort()
        self._copying.abort()
        if map_anew:
            self.env.set_mapsize(self.env.info()["map_size"])
        self._txn = self.env.begin(buffers=True)
        self._copying = self.env.begin()
        self._key_stat = None
        self._gap = b"", b""
        self._cache.clear()

    def close(self) -> None:
        self._txn.abort()
        self._copying.abort()

    def latest(self, key: bytes) -> bytes | None:
        """The key's newest record, which may be a tombstone. Raises Damaged."""
        if len(key) <= SHORT_MAX:
            stored: bytes | None = self._copying.get(key, None, self._keys)
            if stored is None:
                if not self._gap[0] < key < self._gap[1]:
                    self._check_gap(key)
                return None
            record = stored[:-CHECK_SIZE] if stored and not _crc32_of(stored) else bytes(self._whole(stored))
            if not record.startswith(key, KV_AT + 2 + (len(key) > 0x7F)):
                raise Damaged(f"{key!r} leads to another key")
            return record
        bucket = self._txn.get(place_of(key), db=self._keys)
        found = None if bucket is None else self._records(bucket).get(key)
        return None if found is None else bytes(found)

    def size_of(self, key: bytes) -> int:
        """The bytes that are stored at its place, without a copy or a check."""
        return len(self._txn.get(place_of(key), b"", self._keys))

    def latest_of(self, keys: list[bytes]) -> dict[bytes, bytes]:
        """latest() of keys that exist."""
        found: list[tuple[bytes, bytes]] = self._copying.cursor(self._keys).getmulti(
            [key for key in keys if len(key) <= SHORT_MAX]
        )
        if not crc32(b"".join(map(_RECORD_OF, found))):
            records = {key: stored[:-CHECK_SIZE] for key, stored in found}
        else:
            records = {}
        for key in keys:
            if key not in records:  # a long one, or damaged
                record = self.latest(key)
                assert record is not None, f"{key!r} does not exist"
                records[key] = record
        return records

    def _check_gap(self, key: bytes) -> None:
        """There is nothing at this key. If a damaged page says so, then its neighbours are seldom right."""
        cursor = self._copying.cursor(self._keys)
        before, after = b"", b"\xff" * SHORT_MAX
        has_next = cursor.set_range(key)
        if has_next:
            after = _checked_place(*cursor.item())
        if cursor.prev() if has_next else cursor.last():
            before = _checked_place(*cursor.item())
        if not before < key < after:
            raise Damaged(f"the keys around {key!r} are out of order")
        self._gap = before, after

    def _whole(self, stored: Buffer) -> Buffer:
        """The record without its check. Raises Damaged."""
        if stored and not _crc32_of(stored):
            return stored[:-CHECK_SIZE]
        if is_vouched_for(self._txn, self._tables):
            raise Damaged(f"the newest version of {_name(stored)} is not as it was written")
        return stored  # by a version without checks

    def _records(self, bucket: Buffer) -> dict[bytes, Buffer]:
        """The records by key, without their checks. Raises Damaged."""
        try:
            found = {key_of(record): self._whole(record) for record in records_in(bucket)}
        except (IndexError, ValueError, struct.error):
            found = {}
        if not found:
            raise Damaged("long keys are not as they were written")
        return found

    def version(self, position: bytes) -> bytes | None:
        """The complete record at this revision and sub-revision. Raises Damaged."""
        rest, check = self._txn.get(position, db=self._history), self._txn.get(position, db=self._checks)
        if rest is None and check is None:
            return None
        record = b"".join((position, rest or b""))
        if crc32(check or b"", _crc32_of(record)):
            raise Damaged(f"the version at {position.hex()} is not as it was written")
        return record

    def keys(
        self, start: bytes, end: bytes | None, *, to_count: bool = False
    ) -> Iterator[tuple[bytes, Buffer]]:
        """(key, newest record) for start <= key < end in order, including tombstones; end None: no end. to_count: large
        records are not checked, and so not read."""
        cursor = (self._txn if to_count else self._copying).cursor(self._keys)
        if not cursor.set_range(place_of(start)):
            return
        stored, batch = cursor.iternext(), 1
        # Most is done for a batch at once, because a range may have a million keys.
        while items := self._batch(stored, batch, _CHECKED_TOGETHER_BYTES):
            size = sum(map(len, map(_RECORD_OF, items)))
            found = self._whole_items(items, size, to_count)
            if is_bucket(items[0][0]):  # the first may have keys before the start
                found = [item for item in found if item[0] >= start]
            if end is not None and found and found[-1][0] >= end:
                count = bisect_left(found, end, key=_KEY_OF)
                yield from found[:count]
                following = place_of(found[count][0])
                _checked_place(*next(item for item in items if item[0] == following))
                return
            yield from found
            batch = max(1, min(2 * batch, _BATCH_MAX, _CHECKED_TOGETHER_BYTES * len(items) // (size + 1)))

    def _whole_items(
        self, items: list[tuple[Buffer, Buffer]], size: int, to_count: bool
    ) -> list[tuple[bytes, Buffer]]:
        """(key, record without its check) of what is stored. size: of the records, in bytes."""
        records = list(map(_RECORD_OF, items))
        is_small = size < _CHECKED_TOGETHER_BYTES and max(map(len, map(_KEY_OF, items))) <= SHORT_MAX
        if is_small and all(records) and not crc32(b"".join(records)):
            return [(bytes(place), record[:-CHECK_SIZE]) for place, record in items]
        found: list[tuple[bytes, Buffer]] = []
        for place, record in items:
            if is_bucket(place):
                found += self._records(record).items()
            elif to_count and len(record) > _LARGE_BYTES:
                found.append((bytes(place), record[:-CHECK_SIZE]))
            else:
                found.append((bytes(place), self._whole(record)))
        return found

    def first(
        self,
        start: bytes,
        end: bytes | None,
        limit: int,
        bounds: Bounds,
        highest: bytes | None,
        as_of: Callable[[Buffer, bytes], Buffer],
    ) -> Pairs:
        """The first `limit` existing pairs (0: all) with start <= key < end (None: no end), fewer if the bounds are
        reached. Raises LongKeys if the range has a bucket. start has at most SHORT_MAX bytes. highest: the position at
        which to read; None: the newest. as_of: finds a key's version there, from its newest record."""
        if highest is not None:
            return self._read(start, end, limit, bounds, highest, as_of)
        found = self._cache.find(start, end, limit, bounds)
        if found is None:
            found = self._read(start, end, limit, bounds, None, as_of)
            self._cache.offer(start, end, found)
        return found

    def _read(
        self,
        start: bytes,
        end: bytes | None,
        limit: int,
        bounds: Bounds,
        highest: bytes | None,
        as_of: Callable[[Buffer, bytes], Buffer],
    ) -> Pairs:
        pairs = Pairs([], [], None)
        cursor = self._copying.cursor(self._keys)
        if not cursor.set_range(start):
            return pairs
        visits, bytes_left = bounds.keys_max, bounds.bytes_max
        stored, batch = cursor.iternext(), _FIRST_BATCH
        while visits and (not limit or len(pairs.keys) < limit):
            wanted = min(batch, visits, limit - len(pairs.keys) if limit else batch)
            # Each step is done for all of them at once, which takes less time than a loop over them.
            items: list[tuple[bytes, bytes]] = self._batch(stored, wanted, bytes_left)
            if not items:
                return pairs
            visits -= len(items)
            is_last = end is not None and items[-1][0] >= end
            if is_last:
                count = bisect_left(items, (end, b""))
                _checked_place(*items[count])
                items = items[:count]
            keys: list[bytes] = list(map(_KEY_OF, items))
            if keys and max(map(len, keys)) > SHORT_MAX:
                raise LongKeys
            records: list[Buffer] = list(map(_RECORD_OF, items))
            kv_of, whole = _STORED_KV_OF, b"".join(records)
            # A record begins with its position. Most keys have not changed since the revision that is read.
            is_changed = highest is not None and max(map(_RECORD_OF, items), default=b"")[:12] > highest
            if is_changed or not all(records) or _crc32_of(whole):
                records, kv_of = list(map(self._whole, records)), _KV_OF
                if highest is not None:
                    records = [as_of(record, highest) for record in records]
            if any(map(_FLAGS_OF, records)):
                keys = [key for key, record in zip(keys, records, strict=True) if not record[FLAGS_AT]]
                records = [record for record in records if not record[FLAGS_AT]]
            kvs = list(map(kv_of, records))
            pairs.extend(keys, kvs)
            if len(whole) >= bytes_left and keys:
                fitting = bisect_left(list(accumulate(map(len, kvs))), bytes_left) + 1
                pairs.cut(len(pairs.keys) - max(0, len(keys) - fitting))
                return pairs
            if is_last:
                return pairs
            bytes_left -= len(whole)
            # As many as fit, if they are as large as these. Few at first, because most ranges are short.
            batch = max(1, min(4 * batch, _BATCH_MAX, 1 + bytes_left * len(items) // (len(whole) + 1)))
        if limit and len(pairs.keys) == limit:
            pairs.cut(limit)
        else:
            following = next(stored, None)
            pairs.rest = None if following is None else following[0]
        return pairs

    def history(self, position: bytes) -> Iterator[tuple[bytes, bytes]]:
        """(position, rest of the record) from this position on, ascending. Raises Damaged."""
        versions, checks = self._from(self._history, position), self._from(self._checks, position)
        batch = _FIRST_BATCH
        while some := self._versions(versions, checks, batch, _CHECKED_TOGETHER_BYTES):
            yield from some
            batch = min(2 * batch, _BATCH_MAX)

    def history_slice(self, position: bytes, count_max: int, bytes_max: int) -> list[tuple[bytes, bytes]]:
        """The first of history(), up to the one that reaches a limit."""
        versions, checks = self._from(self._history, position), self._from(self._checks, position)
        return self._versions(versions, checks, count_max, bytes_max)

    def _versions(
        self, versions: Entries, checks: Entries, count_max: int, bytes_max: int
    ) -> list[tuple[bytes, bytes]]:
        some = _batch(versions, count_max, bytes_max)
        listed = list(islice(checks, len(some) or 1))
        parts = [part for (own, rest), (_, check) in zip(some, listed) for part in (own, rest, check)]
        if list(map(_KEY_OF, some)) != list(map(_KEY_OF, listed)) or _crc32_of(b"".join(parts)):
            raise Damaged(f"the history from {(some or listed)[0][0].hex()} on is not as it was written")
        return some

    def _from(self, table: Any, place: bytes) -> Entries:
        """The entries of a table from a key on."""
        cursor = self._copying.cursor(table)
        found: Entries = cursor.iternext() if cursor.set_range(place) else iter(())
        return found

    def history_records(
        self, position: bytes = b"", *, views: bool = False
    ) -> Iterator[tuple[Buffer, Buffer]]:
        """The history as in history(), but without a step in Python for each record. Call see_one_commit() first.
        views: into the map, which is cheaper for records above 1 KiB; otherwise bytes."""
        cursor = (self._txn if views else self._copying).cursor(self._history)
        if not cursor.set_range(position):
            return iter(())
        found: Iterator[tuple[Buffer, Buffer]] = cursor.iternext()
        return found

    def history_sizes(self) -> Iterator[int]:
        """The sizes of what history_records() yields, without their positions. Does not read large records."""
        return map(len, self._txn.cursor(self._history).iternext(keys=False))

    def see_one_commit(self) -> None:
        """Renews until both transactions see the same commit, while another process writes."""
        while self._txn.id() != self._copying.id():
            self.renew()

    def get(self, table: int, key: bytes) -> bytes | None:
        value = self._txn.get(key, db=self._tables[table])
        return None if value is None else bytes(value)

    def table(self, table: int) -> Iterator[tuple[bytes, bytes]]:
        cursor = self._txn.cursor(self._tables[table])
        if cursor.first():
            for key, value in cursor.iternext():
                yield bytes(key), bytes(value)

    def last_below(self, table: int, key: bytes) -> tuple[bytes, bytes] | None:
        """The last (key, value) below a key."""
        cursor = self._txn.cursor(self._tables[table])
        found = cursor.prev() if cursor.set_range(key) else cursor.last()
        return (bytes(cursor.key()), bytes(cursor.value())) if found else None

    def places(self) -> int:
        """The number of LMDB keys in the key table, which include deleted keys."""
        return self._stat_of_keys()["entries"]

    def has_large_values(self) -> bool:
        """Whether the records with pages of their own are too many to be read at once."""
        return self._stat_of_keys()["overflow_pages"] > _FEW_PAGES

    def _stat_of_keys(self) -> dict[str, int]:
        if self._key_stat is None:
            self._key_stat = self._copying.stat(self._keys)
        return self._key_stat

    def _batch(self, stored: Iterator[Item], count_max: int, bytes_max: int) -> list[Item]:
        """The next entries of the key table."""
        if self.has_large_values():
            return _batch(stored, count_max, bytes_max)
        return list(islice(stored, count_max))

    def count_keys(self) -> int:
        """The number of existing keys. Visits each: 0.3 s for a million."""
        return sum(not record[FLAGS_AT] for _, record in self.keys(b"", None, to_count=True))

    def sizes(self) -> Sizes:
        """The log of changes and the checks do not count as used, since etcd has none.

        LMDB gives each value above 2 KiB pages of its own, and wastes half a page on average. bbolt stores two or
        more together. So half a page for each value is left out, and at most a quarter of these pages."""
        page = self.env.stat()["psize"]
        used, stored = 2.0, 2  # the meta pages
        for number, table in enumerate(self._tables):
            stat = self._txn.stat(table)
            small, large = stat["branch_pages"] + stat["leaf_pages"], stat["overflow_pages"]
            stored += small + large
            if number not in (KEYS, CHANGES, CHECKS):
                used += small + large - min(large / 4, stat["entries"] / 2)
        return Sizes(int(used * page), stored * page)


def _batch(stored: Iterator[Item], count_max: int, bytes_max: int) -> list[Item]:
    """The next entries, up to the one with which their records reach bytes_max."""
    items: list[Item] = []
    for item in islice(stored, count_max):
        items.append(item)
        bytes_max -= len(item[1])
        if bytes_max <= 0:
            break
    return items


def _crc32_of(whole: Buffer) -> int:
    return crc32(whole) if len(whole) < _LARGE_BYTES else fast_crc32()(whole)


@cache
def fast_crc32() -> Callable[..., int]:
    """Takes a fourth of the time of zlib's. Imported when it is first needed, because idle members do not need it."""
    try:
        from zlib_ng.zlib_ng import crc32 as fast
    except ImportError:
        return crc32
    return fast


def _checked_place(place: Buffer, stored: Buffer) -> bytes:
    """The key of an entry of the table `keys`. Raises Damaged if its record has another one."""
    place = bytes(place)
    start = KV_AT + 2 + (len(place) > 0x7F)
    if bytes(stored[start : start + len(place)]) != place and len(place) != SHORT_MAX + 1:
        raise Damaged(f"{place!r} leads to another key")
    return place


def _name(stored: Buffer) -> str:
    try:
        return repr(key_of(stored))
    except (ValueError, IndexError):
        return "a key"
