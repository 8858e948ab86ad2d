"""Finds the watchers of a key. Watchers with the same range and options form a group, for which events are encoded
once.

A key is looked up in three places, so that the lookup time does not depend on the number of watchers on other keys:
  - single keys: one dictionary;
  - prefixes, which are most ranges: a dictionary for each length in use, looked up with key[:length];
  - other ranges: sorted by start, in blocks that know their highest end, so that a lookup skips blocks that cannot
    match.
Pure.
"""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from kvstore.member.state.encoding.key_ranges import KeyRange, key_range, prefix_range

if TYPE_CHECKING:
    from kvstore.member.state.watch.hub import Watcher

BLOCK: Final = 32
"""A block is split when it has more than twice this many ranges."""
Events = list[tuple[int, bytes, int, int]]
"""A list of (revision, encoded `events` fields, event count, bytes of the revision's events so far), in ascending
order. An item without events stands for a revision whose events were discarded because they needed too much memory."""


@dataclass(slots=True, eq=False)
class Group:
    """Watchers with the same range and options, and their undelivered events."""

    keys: KeyRange
    no_put: bool
    no_delete: bool
    prev_kv: bool
    watchers: dict[Watcher, None] = field(default_factory=dict)
    pending: Events = field(default_factory=list)
    handed_over: int = 0
    """The revision up to which the group's events are delivered or queued for delivery."""


Groups = dict[tuple[bool, bool, bool], Group]
"""The groups of one range, by (no_put, no_delete, prev_kv)."""


class _Block:
    """Sorted (start, end) ranges, and their highest end. An end of b"" means unbounded."""

    def __init__(self, ranges: list[tuple[bytes, bytes]]) -> None:
        self.ranges = ranges
        ends = [end for _, end in ranges]
        self.highest_end = max(ends) if all(ends) else b""


class WatchIndex:
    """Groups watchers by range and options, and finds the groups that match a key."""

    def __init__(self) -> None:
        self._single_keys: dict[bytes, Groups] = {}
        self._prefixes: dict[int, dict[bytes, Groups]] = {}
        self._prefix_lengths: list[int] = []
        self._ranges: dict[KeyRange, Groups] = {}
        self._blocks: list[_Block] = []
        self.watcher_count = 0

    def add(self, watcher: Watcher) -> None:
        table, table_key = self._table_of(watcher)
        groups = table.get(table_key)
        if groups is None:
            groups = table[table_key] = {}
            self._changed(table, table_key)
        options = (watcher.no_put, watcher.no_delete, watcher.prev_kv)
        group = groups.get(options)
        if group is None:
            group = groups[options] = Group(key_range(watcher.key, watcher.range_end), *options)
        group.watchers[watcher] = None
        watcher.group = group
        self.watcher_count += 1

    def remove(self, watcher: Watcher) -> None:
        table, table_key = self._table_of(watcher)
        group = watcher.group
        assert group is not None, "the watcher is in no group here"
        del group.watchers[watcher]
        watcher.group = None
        self.watcher_count -= 1
        if not group.watchers:
            del table[table_key][(group.no_put, group.no_delete, group.prev_kv)]
            if not table[table_key]:
                del table[table_key]
                self._changed(table, table_key)

    def groups_of(self, key: bytes) -> Iterator[Group]:
        groups = self._single_keys.get(key)
        if groups is not None:
            yield from groups.values()
        for length in self._prefix_lengths:
            groups = self._prefixes[length].get(key[:length])
            if groups is not None:
                yield from groups.values()
        if self._ranges:
            yield from self._ranges_of(key)

    def groups(self) -> Iterator[Group]:
        prefix_groups = (groups for table in self._prefixes.values() for groups in table.values())
        for groups in itertools.chain(self._single_keys.values(), prefix_groups, self._ranges.values()):
            yield from groups.values()

    def watchers(self) -> Iterator[Watcher]:
        for group in self.groups():
            yield from group.watchers

    def _table_of(self, watcher: Watcher) -> tuple[dict[Any, Groups], bytes | KeyRange]:
        """Returns the table that holds the groups of this watcher's range, and the key of those groups in the table."""
        key, range_end = watcher.key, watcher.range_end
        if not range_end:
            return self._single_keys, key
        prefix = prefix_of(key, range_end)
        if prefix is None:
            return self._ranges, key_range(key, range_end)
        return self._prefixes.setdefault(len(prefix), {}), prefix

    def _changed(self, table: dict[Any, Groups], table_key: bytes | KeyRange) -> None:
        """Called after a range was added to or removed from a table."""
        if not isinstance(table_key, bytes):
            self._change_block(table_key)
        elif table is not self._single_keys and len(table) < 2:  # the first or last prefix of this length
            self._prefixes = {length: by_prefix for length, by_prefix in self._prefixes.items() if by_prefix}
            self._prefix_lengths = sorted(self._prefixes)

    def _ranges_of(self, key: bytes) -> Iterator[Group]:
        for block in self._blocks:
            if block.ranges[0][0] > key:
                return
            if not block.highest_end or key < block.highest_end:
                for start, end in block.ranges:
                    if start <= key and (not end or key < end):
                        yield from self._ranges[start, end or None].values()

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


def prefix_of(key: bytes, range_end: bytes) -> bytes | None:
    """Returns the prefix if [key, range_end) covers exactly the keys with one prefix, and None otherwise. The prefix is
    b"" if the range covers all keys."""
    if key == b"\0" and range_end == b"\0":
        return b""
    return key if (prefix_range(key)[1] or b"\0") == range_end else None
