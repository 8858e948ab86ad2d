"""Counts the keys in a range without visiting each key, because every page of a listing includes the total count.

The key space is divided into segments. The key at which a segment starts is called its fence. The count of a segment is
either known or unknown. count() visits keys only in segments that are unknown or partly covered, and adds fences so
that the next count can skip those keys. Writes update known counts. learn() prepares the counts by visiting a limited
number of keys at a time: after learn() has covered a range, count() is fast. Only ranges that are counted take memory.
Nothing is stored, so a restart clears everything. Pure.
"""

from bisect import bisect_left, bisect_right, insort
from collections import OrderedDict
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final

from kvstore.member.state.encoding.records import FLAGS_AT, KV_AT
from kvstore.pb.mvccpb_pb2 import KeyValue

SEGMENT_KEYS: Final = 128
FENCES_MAX: Final = 1 << 16
"""With more fences than this, all counts are discarded to limit memory use."""
PAST_COUNTS_MAX: Final = 4

ScanKeys = Callable[[bytes, bytes | None], Iterable[tuple[bytes, bool]]]
"""Yields every key in a range, with whether that key exists at the counted revision."""


class KeyCounts:
    """The cached key counts of the segments of the key space, at one revision."""

    def __init__(self, segment_keys: int = SEGMENT_KEYS, fences_max: int = FENCES_MAX) -> None:
        self._segment_keys = segment_keys
        self._fences_max = fences_max
        self._fences: list[bytes] = [b""]  # segment i starts at fence i and ends at the next one
        self._counts: dict[bytes, int] = {}  # known counts, by the fence where the segment starts

    def added(self, key: bytes) -> None:
        """Updates the counts for a new key."""
        fence = self._fences[bisect_right(self._fences, key) - 1]
        if fence in self._counts:
            self._counts[fence] += 1

    def removed(self, keys: list[bytes]) -> None:
        """Updates the counts for deleted keys, which must be sorted."""
        fences, at = self._fences, 0
        while at < len(keys):
            next_segment = bisect_right(fences, keys[at])
            end = bisect_left(keys, fences[next_segment], at) if next_segment < len(fences) else len(keys)
            if fences[next_segment - 1] in self._counts:
                self._counts[fences[next_segment - 1]] -= end - at
            at = end

    def copy(self) -> KeyCounts:
        clone = KeyCounts(self._segment_keys, self._fences_max)
        clone._fences, clone._counts = self._fences.copy(), self._counts.copy()
        return clone

    def learn(self, start: bytes, end: bytes | None, scan_keys: ScanKeys, keys_max: int) -> bytes | None:
        """Visits the next `keys_max` keys outside of known segments. Returns the key at which to continue, or None at
        the end of the range."""
        at, keys_left = start, keys_max
        segment = bisect_right(self._fences, at) - 1
        while keys_left > 0:
            next_fence = self._fences[segment + 1] if segment + 1 < len(self._fences) else None
            stop = next_fence if end is None or (next_fence is not None and next_fence < end) else end
            if self._fences[segment] in self._counts:
                segment += 1
            else:
                scanned_keys = list(islice(scan_keys(at, stop), keys_left + 1))
                if len(scanned_keys) > keys_left:
                    stop = scanned_keys.pop()[0]
                keys_left -= len(scanned_keys)
                # Cache the count even if most keys are deleted.
                if len(scanned_keys) > 2 * self._segment_keys:
                    self._count_unknown(at, stop, scanned_keys, cache_above=-1)
                segment = bisect_right(self._fences, stop) - 1 if stop is not None else 0
            if stop is None or stop == end:
                return None
            at = stop
        return at

    def count(self, start: bytes, end: bytes | None, scan_keys: ScanKeys) -> int:
        """Returns the number of keys with start <= key < end. `scan_keys` is called for the parts whose count is
        unknown."""
        if end is not None and start >= end:
            return 0
        if len(self._fences) > self._fences_max:
            self._fences, self._counts = [b""], {}
        total, at = 0, start
        while True:
            segment = bisect_right(self._fences, at) - 1
            fence = self._fences[segment]
            next_fence = self._fences[segment + 1] if segment + 1 < len(self._fences) else None
            cached = self._counts.get(fence) if at == fence else None
            if cached is not None and (end is None or (next_fence is not None and next_fence <= end)):
                total += cached
                stop = next_fence
            else:
                stop = next_fence if end is None or (next_fence is not None and next_fence < end) else end
                total += self._count_unknown(at, stop, scan_keys(at, stop), 2 * self._segment_keys)
            if stop is None or stop == end:
                return total
            at = stop

    def _count_unknown(
        self, start: bytes, end: bytes | None, keys: Iterable[tuple[bytes, bool]], cache_above: int
    ) -> int:
        """Counts the keys from `start` to `end` within one unknown segment. If there are more than `cache_above` keys,
        the range is divided into known segments. Smaller ranges are not cached, because recounting them is fast."""
        fences, count = [start], 0
        for key, exists in keys:
            if not exists:
                continue
            if count and count % self._segment_keys == 0:
                fences.append(key)
            count += 1
        if count <= cache_above:
            return count
        enclosing_fence = self._fences[bisect_right(self._fences, start) - 1]
        self._counts.pop(enclosing_fence, None)  # the counts on both sides of the range remain unknown
        if start != enclosing_fence:
            insort(self._fences, start)
        for fence in fences[1:]:
            insort(self._fences, fence)
        if end is not None and self._fences[bisect_right(self._fences, end) - 1] != end:
            insort(self._fences, end)
        for fence in fences:
            self._counts[fence] = self._segment_keys
        self._counts[fences[-1]] = count - (len(fences) - 1) * self._segment_keys
        return count


class PastCounts:
    """Caches the counts of a few past revisions, because all pages of a listing use the revision of the first page."""

    def __init__(self) -> None:
        self._by_revision: OrderedDict[int, KeyCounts] = OrderedDict()

    def get(self, revision: int) -> KeyCounts | None:
        if revision in self._by_revision:
            self._by_revision.move_to_end(revision)
        return self._by_revision.get(revision)

    def derive(self, revision: int, current: KeyCounts, later_records: list[bytes]) -> KeyCounts:
        """Derives and caches the counts at `revision`, by copying `current` and undoing the records in
        `later_records`."""
        counts = self._by_revision[revision] = current.copy()
        if len(self._by_revision) > PAST_COUNTS_MAX:
            self._by_revision.popitem(last=False)
        for record in reversed(later_records):
            kv = KeyValue.FromString(record[KV_AT:])
            if record[FLAGS_AT]:
                counts.added(kv.key)
            elif kv.version == 1:
                counts.removed([kv.key])
        return counts
