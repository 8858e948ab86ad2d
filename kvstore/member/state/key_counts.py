"""Counts the keys in a range without visiting each: every page of a listing includes the total count.

The key space is divided by fence keys into segments. The count of a segment is either known or not. count() visits keys
only in segments that are unknown or partly covered, and adds fences so that the next count need not. Writes update
known counts. learn() only visits keys, a limited number at a time: after it has gone through a range, count() is fast.
Only ranges that are counted take memory. Nothing is stored, so a restart clears everything. Pure.

Measured, 10,000 keys, "the first ten of all" (2026-11, one core): 6 ms by looking at each, 0.1 ms by segments.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final

SEGMENT_KEYS: Final = 128
FENCES_MAX: Final = 1 << 16

KeysIn = Callable[[bytes, bytes | None], Iterable[bytes]]
"""The existing keys with start <= key < end, in order; end None: no end."""
Look = Callable[[bytes, bytes | None], Iterable[tuple[bytes, bool]]]
"""All keys in the range, including those that do not exist at the counted revision, and whether each does."""


class KeyCounts:
    def __init__(self, segment_keys: int = SEGMENT_KEYS, fences_max: int = FENCES_MAX) -> None:
        self._segment_keys = segment_keys
        self._fences_max = fences_max
        self._fences: list[bytes] = [b""]  # segment i starts at fence i and ends at the next one
        self._counts: dict[bytes, int] = {}  # known counts, by the fence where the segment starts
        self._unsettled: list[list[bytes]] = []  # removed keys that the counts still include

    def added(self, key: bytes) -> None:
        fence = self._fences[bisect_right(self._fences, key) - 1]
        if fence in self._counts:
            self._counts[fence] += 1

    def removed(self, keys: list[bytes]) -> None:
        """keys: in order."""
        fences, at = self._fences, 0
        while at < len(keys):
            following = bisect_right(fences, keys[at])
            end = bisect_left(keys, fences[following], at) if following < len(fences) else len(keys)
            if fences[following - 1] in self._counts:
                self._counts[fences[following - 1]] -= end - at
            at = end

    def removed_later(self, keys: list[bytes]) -> None:
        """As removed(), in settle_some() or before the next count."""
        self._unsettled.append(keys)

    def settle_some(self) -> bool:
        """Returns whether there was something to do."""
        if not self._unsettled:
            return False
        self.removed(self._unsettled.pop())
        return True

    def copy(self) -> KeyCounts:
        made = KeyCounts(self._segment_keys, self._fences_max)
        made._fences, made._counts = self._fences.copy(), self._counts.copy()
        made._unsettled = self._unsettled.copy()
        return made

    def learn(self, start: bytes, end: bytes | None, look: Look, keys_max: int) -> bytes | None:
        """Visits the next keys_max keys outside of known segments. Returns where to continue, None at the end."""
        if self.settle_some():
            return start
        at, left = start, keys_max
        number = bisect_right(self._fences, at) - 1
        while left > 0:
            following = self._fences[number + 1] if number + 1 < len(self._fences) else None
            upto = following if end is None or (following is not None and following < end) else end
            if self._fences[number] in self._counts:
                number += 1
            else:
                visited = list(islice(look(at, upto), left + 1))
                if len(visited) > left:
                    upto = visited.pop()[0]
                left -= len(visited)
                if len(visited) > 2 * self._segment_keys:  # even if few of them exist
                    self._count_unknown(at, upto, (key for key, is_there in visited if is_there), -1)
                number = bisect_right(self._fences, upto) - 1 if upto is not None else 0
            if upto is None or upto == end:
                return None
            at = upto
        return at

    def count(self, start: bytes, end: bytes | None, keys_in: KeysIn) -> int:
        if end is not None and start >= end:
            return 0
        while self.settle_some():
            pass
        if len(self._fences) > self._fences_max:
            self._fences, self._counts = [b""], {}
        total, at = 0, start
        while True:
            number = bisect_right(self._fences, at) - 1
            fence = self._fences[number]
            following = self._fences[number + 1] if number + 1 < len(self._fences) else None
            known = self._counts.get(fence) if at == fence else None
            if known is not None and (end is None or (following is not None and following <= end)):
                total += known
                upto = following
            else:
                upto = following if end is None or (following is not None and following < end) else end
                total += self._count_unknown(at, upto, keys_in(at, upto), 2 * self._segment_keys)
            if upto is None or upto == end:
                return total
            at = upto

    def _count_unknown(self, start: bytes, end: bytes | None, keys: Iterable[bytes], known_above: int) -> int:
        """Counts the keys from start to end within one unknown segment. If there are more than known_above, they become
        known segments. Fewer are quickly counted again."""
        fences, count = [start], 0
        for key in keys:
            if count and count % self._segment_keys == 0:
                fences.append(key)
            count += 1
        if count <= known_above:
            return count
        outer = self._fences[bisect_right(self._fences, start) - 1]
        self._counts.pop(outer, None)  # the parts on both sides are unknown
        if start != outer:
            insort(self._fences, start)
        for fence in fences[1:]:
            insort(self._fences, fence)
        if end is not None and self._fences[bisect_right(self._fences, end) - 1] != end:
            insort(self._fences, end)
        for fence in fences:
            self._counts[fence] = self._segment_keys
        self._counts[fences[-1]] = count - (len(fences) - 1) * self._segment_keys
        return count
