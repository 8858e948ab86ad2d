"""Remembers the ranges that hold only deleted keys, so that reads can skip them. Pure.

A deleted key stays in the database until a compaction. A queue or a lock leaves one such key per use, and every read of
its prefix would visit all of them.

Invariant: no key has existed in a remembered range at any time since the range's revision. Nothing is stored.
"""

from bisect import bisect_left, bisect_right
from typing import Final

RANGES_MAX: Final = 4096
"""Above this number, all ranges are forgotten. Each new key can split a range, and reads find the useful ones again."""


class EmptyRanges:
    """Sorted ranges that neither overlap nor touch. Each includes its start and excludes its end."""

    def __init__(self) -> None:
        self._starts: list[bytes] = []
        self._ends: list[bytes] = []
        self._revisions: list[int] = []

    def skip(self, key: bytes, revision: int) -> bytes:
        """Returns the first key from `key` on that may exist at `revision`."""
        at = bisect_right(self._starts, key) - 1
        if at >= 0 and key < self._ends[at] and self._revisions[at] <= revision:
            return self._ends[at]
        return key

    def add(self, start: bytes, end: bytes, revision: int) -> None:
        """Records that a range has no key now, at the newest revision."""
        first, stop = bisect_left(self._ends, start), bisect_right(self._starts, end)
        if first < stop:
            start, end = min(start, self._starts[first]), max(end, self._ends[stop - 1])
        self._replace(first, stop, [(start, end)], revision)

    def key_added(self, key: bytes) -> None:
        at = bisect_right(self._starts, key) - 1
        if at >= 0 and key < self._ends[at]:
            parts = [(self._starts[at], key), (key + b"\0", self._ends[at])]
            self._replace(at, at + 1, [part for part in parts if part[0] < part[1]], self._revisions[at])

    def _replace(self, first: int, stop: int, ranges: list[tuple[bytes, bytes]], revision: int) -> None:
        self._starts[first:stop] = [start for start, _ in ranges]
        self._ends[first:stop] = [end for _, end in ranges]
        self._revisions[first:stop] = [revision] * len(ranges)
        if len(self._starts) > RANGES_MAX:
            self._starts, self._ends, self._revisions = [], [], []
