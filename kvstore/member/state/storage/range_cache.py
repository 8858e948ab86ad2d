"""Caches frequently read ranges in memory, so that only their first readers wait for LMDB. Pure.

Many clients list the same keys, such as every router of a fleet or every Kubernetes node. A range is cached on its
second read, so a scan of a large store does not evict ranges that are in use. A cached range also serves its subranges.
"""

from bisect import bisect_left
from collections import deque
from dataclasses import dataclass
from typing import Final

from kvstore.member.state.encoding.key_ranges import Bounds
from kvstore.member.state.encoding.protobuf import KEY_VALUE_PREFIXES
from kvstore.member.state.encoding.records import FLAGS_AT, KV_AT, Buffer

CACHE_BYTES: Final = 4 << 20
RANGES_MAX: Final = 16
RANGE_KEYS_MIN: Final = 50
"""Ranges with fewer keys are not cached, because reading them from LMDB is almost as fast."""
RECENT_MAX: Final = 64
PAIR_OVERHEAD_BYTES: Final = 160  # memory for one pair, besides the bytes of its KeyValue


class _CachedRange:
    """A cache entry: all existing keys with start <= key < end. An `end` of None means no upper bound."""

    __slots__ = ("end", "fields", "keys", "kv_bytes", "memory_bytes", "start")

    def __init__(self, start: bytes, end: bytes | None, pairs: Pairs) -> None:
        self.start = start
        self.end = end
        self.keys = pairs.keys.copy()
        self.fields = pairs.fields.copy()
        self.kv_bytes = sum(map(len, pairs.fields))
        self.memory_bytes = self.kv_bytes + PAIR_OVERHEAD_BYTES * len(self.keys)

    def find(self, start: bytes, end: bytes | None, limit: int, bounds: Bounds) -> Pairs | None:
        """Returns the requested pairs, or None if they are not all cached or exceed the bounds. `start` must be inside
        this range."""
        is_complete = self.end is None or (end is not None and end <= self.end)
        low = bisect_left(self.keys, start)
        high = len(self.keys) if end is None or not is_complete else bisect_left(self.keys, end, low)
        rest = None
        if limit and high - low >= limit:
            high = low + limit
            rest = self.keys[high - 1] + b"\0"
        elif not is_complete:
            return None
        if self.kv_bytes > bounds.bytes_max or high - low > bounds.keys_max:
            return None
        return Pairs(self.keys[low:high], self.fields[2 * low : 2 * high], rest)


class RangeCache:
    """A least-recently-used cache of ranges that were read from LMDB."""

    def __init__(self) -> None:
        self._ranges: list[_CachedRange] = []  # the most recently used last
        self._recent_starts: deque[bytes] = deque(maxlen=RECENT_MAX)
        """The start keys of ranges that were read recently, used to recognize a second read."""

    def find(self, start: bytes, end: bytes | None, limit: int, bounds: Bounds) -> Pairs | None:
        """Like Reader.first(), but returns None if the range is not in the cache. The caller may change the result."""
        for cached in reversed(self._ranges):
            if cached.start <= start and (cached.end is None or start < cached.end):
                pairs = cached.find(start, end, limit, bounds)
                if pairs is not None:
                    if cached is not self._ranges[-1]:
                        self._ranges.remove(cached)
                        self._ranges.append(cached)
                    return pairs
        return None

    def offer(self, start: bytes, end: bytes | None, pairs: Pairs) -> None:
        """Offers a range that was read from LMDB for caching. `pairs` covers the entire range, or the part before
        `pairs.rest` if that is set."""
        if len(pairs.keys) < RANGE_KEYS_MIN:
            return
        if start not in self._recent_starts:
            self._recent_starts.append(start)
            return
        cached = _CachedRange(start, end if pairs.rest is None else pairs.rest, pairs)
        if cached.memory_bytes > CACHE_BYTES:
            return
        self._ranges = [other for other in self._ranges if other.start != start]
        self._ranges.append(cached)
        while (
            len(self._ranges) > RANGES_MAX or sum(other.memory_bytes for other in self._ranges) > CACHE_BYTES
        ):
            del self._ranges[0]

    def clear(self) -> None:
        """Empties the cache, because LMDB has newer data. The record of recent reads is kept, so a range that was in
        use is cached again on its next read."""
        self._ranges.clear()


@dataclass(slots=True, eq=False)
class Pairs:
    """Consecutive key-value pairs, encoded as in a RangeResponse.

    `keys` is sorted. `fields` has two items per key, which together are a `kvs` field of a RangeResponse: the tag with
    the length, and the encoded KeyValue. `rest` is the key at which the range continues, or None at its end."""

    keys: list[bytes]
    fields: list[Buffer]
    rest: bytes | None

    def extend(self, keys: list[bytes], kvs: list[Buffer]) -> None:
        """Appends pairs that sort after the existing ones. `kvs` holds encoded KeyValues."""
        fields: list[Buffer] = [b""] * (2 * len(kvs))
        fields[::2] = map(KEY_VALUE_PREFIXES.__getitem__, map(len, kvs))
        fields[1::2] = kvs
        self.keys += keys
        self.fields += fields

    def update(self, newer: list[tuple[bytes, Buffer]], limit: int) -> None:
        """Merges in newer versions of keys in this range. `newer` contains sorted (key, record) pairs. The records may
        be tombstones, so fewer than `limit` pairs may remain although the range continues."""
        for key, record in newer:
            if self.rest is not None and key >= self.rest:
                break
            at = bisect_left(self.keys, key)
            is_present = at < len(self.keys) and self.keys[at] == key
            if record[FLAGS_AT]:
                if is_present:
                    del self.keys[at], self.fields[2 * at : 2 * at + 2]
                continue
            kv = record[KV_AT:]
            self.fields[2 * at : 2 * (at + is_present)] = KEY_VALUE_PREFIXES[len(kv)], kv
            if not is_present:
                self.keys.insert(at, key)
        if len(self.keys) >= limit:
            self.cut(limit)

    def cut(self, count: int) -> None:
        """Keeps the first `count` pairs, and sets `rest` to continue after them. `count` must be at least 1."""
        self.rest = self.keys[count - 1] + b"\0"
        del self.keys[count:], self.fields[2 * count :]
