"""Ranges of keys, and unions of ranges such as the keys that a user may access. Pure.

A range is [start, end), and is unbounded if `end` is None. Overlapping and adjacent ranges are merged, so that several
permissions together can allow a request.
"""

import bisect
from collections.abc import Iterable
from typing import NamedTuple

KeyRange = tuple[bytes, bytes | None]


class Bounds(NamedTuple):
    """The limits of one read: the number of keys visited, including deleted keys, and the number of bytes read."""

    keys_max: int
    bytes_max: int


def key_range(key: bytes, range_end: bytes) -> KeyRange:
    """Returns the range of a request or permission. An empty `range_end` selects only `key`, and a `range_end` of one
    zero byte makes the range unbounded."""
    if not range_end:
        return key, key + b"\0"
    return key, None if range_end == b"\0" else range_end


def overlap(one: KeyRange, other: KeyRange) -> bool:
    return (one[1] is None or other[0] < one[1]) and (other[1] is None or one[0] < other[1])


def prefix_range(prefix: bytes) -> KeyRange:
    """Returns the range of all keys with this prefix."""
    stem = prefix.rstrip(b"\xff")
    return prefix, stem[:-1] + bytes((stem[-1] + 1,)) if stem else None


class KeyRanges:
    """A set of keys, stored as sorted, disjoint ranges."""

    __slots__ = ("_ends", "_starts")

    def __init__(self, ranges: Iterable[KeyRange]) -> None:
        self._starts: list[bytes] = []
        self._ends: list[bytes | None] = []
        for start, end in sorted(ranges, key=lambda bounds: bounds[0]):
            if end is not None and end <= start:
                continue  # an empty range
            if self._starts:
                last_end = self._ends[-1]
                if last_end is None:
                    break
                if start <= last_end:
                    self._ends[-1] = None if end is None else max(last_end, end)
                    continue
            self._starts.append(start)
            self._ends.append(end)

    def cover(self, start: bytes, end: bytes | None) -> bool:
        """Whether the set contains the whole range; for an empty range, whether it contains its start."""
        at = bisect.bisect_right(self._starts, start) - 1
        if at < 0:
            return False
        covered_to = self._ends[at]
        if covered_to is None:
            return True
        return start < covered_to and end is not None and end <= covered_to

    def within(self, start: bytes, end: bytes | None) -> list[KeyRange]:
        """Returns the parts of a range that the set contains, in key order."""
        overlaps: list[KeyRange] = []
        for low, high in zip(self._starts, self._ends):
            first = max(low, start)
            stop = end if high is None else (high if end is None else min(high, end))
            if stop is None or first < stop:
                overlaps.append((first, stop))
        return overlaps

    def __bool__(self) -> bool:
        return bool(self._starts)
