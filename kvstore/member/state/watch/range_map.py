"""Finds the ranges that contain a key. Pure.

A key is looked up in three places, so that the lookup time does not depend on the number of ranges of other keys:
  - single keys: one dictionary;
  - prefixes, which are most ranges: a dictionary for each length in use, looked up with key[:length];
  - other ranges: sorted by start, in blocks that know their highest end, so that a lookup skips blocks that cannot
    match.
"""

import bisect
from typing import Any, Final

from kvstore.member.state.encoding.key_ranges import KeyRange, key_range, prefix_range

BLOCK: Final = 32
"""A block is split when it has more than twice this many ranges."""


class _Block:
    """Sorted (start, end) ranges, and their highest end. An end of b"" means unbounded."""

    def __init__(self, ranges: list[tuple[bytes, bytes]]) -> None:
        self.ranges = ranges
        ends = [end for _, end in ranges]
        self.highest_end = max(ends) if all(ends) else b""


class RangeMap[Value]:
    """Associates values with ranges, which are given as in a request. A range may have a few values."""

    def __init__(self) -> None:
        self._single_keys: dict[bytes, list[Value]] = {}
        self._prefixes: dict[int, dict[bytes, list[Value]]] = {}
        self._prefix_lengths: list[int] = []
        self._ranges: dict[KeyRange, list[Value]] = {}
        self._blocks: list[_Block] = []

    def add(self, key: bytes, range_end: bytes, value: Value) -> None:
        table, table_key = self._table_of(key, range_end)
        if table_key in table:
            table[table_key].append(value)
        else:
            table[table_key] = [value]
            self._changed(table, table_key)

    def remove(self, key: bytes, range_end: bytes, value: Value) -> None:
        table, table_key = self._table_of(key, range_end)
        table[table_key].remove(value)
        if not table[table_key]:
            del table[table_key]
            self._changed(table, table_key)

    def values_at(self, key: bytes) -> list[Value]:
        """Returns the values of all ranges that contain `key`: first that of the single key, then those of prefixes,
        the longest first."""
        values = self._single_keys.get(key)
        found = [] if values is None else values.copy()
        for length in self._prefix_lengths:
            values = self._prefixes[length].get(key[:length])
            if values is not None:
                found += values
        for block in self._blocks:
            if block.ranges[0][0] > key:
                break
            if not block.highest_end or key < block.highest_end:
                for start, end in block.ranges:
                    if start <= key and (not end or key < end):
                        found += self._ranges[start, end or None]
        return found

    def _table_of(self, key: bytes, range_end: bytes) -> tuple[dict[Any, list[Value]], bytes | KeyRange]:
        """Returns the table that holds the values of a range, and the key of those values in the table."""
        if not range_end:
            return self._single_keys, key
        prefix = _prefix_of(key, range_end)
        if prefix is None:
            return self._ranges, key_range(key, range_end)
        return self._prefixes.setdefault(len(prefix), {}), prefix

    def _changed(self, table: dict[Any, list[Value]], table_key: bytes | KeyRange) -> None:
        """Called after a range was added to or removed from a table."""
        if not isinstance(table_key, bytes):
            self._change_block(table_key)
        elif table is not self._single_keys and len(table) < 2:  # the first or last prefix of this length
            self._prefixes = {length: by_prefix for length, by_prefix in self._prefixes.items() if by_prefix}
            self._prefix_lengths = sorted(self._prefixes, reverse=True)

    def _change_block(self, keys: KeyRange) -> None:
        """Adds a range to its block, or removes it."""
        blocks, entry = self._blocks, (keys[0], keys[1] or b"")
        at = max(0, bisect.bisect_right(blocks, entry, key=lambda block: block.ranges[0]) - 1)
        ranges = blocks[at].ranges if blocks else []
        if keys in self._ranges:
            bisect.insort(ranges, entry)
        else:
            ranges.remove(entry)
        parts = [ranges[:BLOCK], ranges[BLOCK:]] if len(ranges) > 2 * BLOCK else [ranges]
        blocks[at : at + 1] = [_Block(part) for part in parts if part]


def _prefix_of(key: bytes, range_end: bytes) -> bytes | None:
    """Returns the prefix if [key, range_end) covers exactly the keys with one prefix, and None otherwise. The prefix is
    b"" if the range covers all keys."""
    if key == b"\0" and range_end == b"\0":
        return b""
    return key if (prefix_range(key)[1] or b"\0") == range_end else None
