"""Finds the watchers of a key. Watchers with the same range and options form a group, for which events are encoded
once.

A key is looked up in three places. The time does not depend on the number of watchers on other keys:
  - single keys: one dictionary;
  - prefixes, which are most ranges: a dictionary for each length in use, looked up with key[:length];
  - other ranges: sorted by start, in blocks that know their highest end, so that a lookup skips blocks that cannot
    match. The blocks are rebuilt at the first lookup after a change.
Pure.
"""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from kvstore.member.state.key_ranges import KeyRange, key_range, prefix_range

if TYPE_CHECKING:
    from kvstore.member.state.watch_hub import Watcher

BLOCK: Final = 32
Events = list[tuple[int, bytes, int]]
"""(revision, encoded `events` fields, their number), ascending."""


@dataclass(slots=True, eq=False)
class Group:
    """Watchers with the same range and options, and their undelivered events."""

    no_put: bool
    no_delete: bool
    prev_kv: bool
    watchers: dict[Watcher, None] = field(default_factory=dict)
    pending: Events = field(default_factory=list)
    handed_over: int = 0
    """Up to this revision, events were collected and are on their way, or delivered."""


Groups = dict[tuple[bool, bool, bool], Group]


class WatchIndex:
    def __init__(self) -> None:
        self._single: dict[bytes, Groups] = {}
        self._prefixes: dict[int, dict[bytes, Groups]] = {}
        self._lengths: list[int] = []
        self._ranges: dict[KeyRange, Groups] = {}
        self._blocks: list[tuple[bytes, bytes | None, list[tuple[bytes, bytes | None, Groups]]]] | None = []
        self._starts: list[bytes] = []
        self.watcher_count = 0

    def add(self, watcher: Watcher) -> None:
        table, place = self._place(watcher)
        groups = table.get(place)
        if groups is None:
            groups = table[place] = {}
            self._changed(table)
        options = (watcher.no_put, watcher.no_delete, watcher.prev_kv)
        group = groups.get(options)
        if group is None:
            group = groups[options] = Group(*options)
        group.watchers[watcher] = None
        watcher.group = group
        self.watcher_count += 1

    def remove(self, watcher: Watcher) -> None:
        table, place = self._place(watcher)
        group = watcher.group
        assert group is not None, "the watcher is in no group here"
        del group.watchers[watcher]
        watcher.group = None
        self.watcher_count -= 1
        if not group.watchers:
            del table[place][(group.no_put, group.no_delete, group.prev_kv)]
            if not table[place]:
                del table[place]
                self._changed(table)

    def groups_of(self, key: bytes) -> Iterator[Group]:
        found = self._single.get(key)
        if found is not None:
            yield from found.values()
        for length in self._lengths:
            found = self._prefixes[length].get(key[:length])
            if found is not None:
                yield from found.values()
        if self._ranges:
            yield from self._ranges_of(key)

    def watchers(self) -> Iterator[Watcher]:
        prefixed = (groups for table in self._prefixes.values() for groups in table.values())
        for groups in itertools.chain(self._single.values(), prefixed, self._ranges.values()):
            for group in groups.values():
                yield from group.watchers

    def _place(self, watcher: Watcher) -> tuple[dict[Any, Groups], bytes | KeyRange]:
        """The table that has the groups of this watcher's range, and their key there."""
        key, range_end = watcher.key, watcher.range_end
        if not range_end:
            return self._single, key
        prefix = prefix_of(key, range_end)
        if prefix is None:
            return self._ranges, key_range(key, range_end)
        return self._prefixes.setdefault(len(prefix), {}), prefix

    def _changed(self, table: dict[Any, Groups]) -> None:
        """Called when a table has one range more or less."""
        if table is self._ranges:
            self._blocks = None
        elif table is not self._single and len(table) < 2:  # the first or the last of its length
            self._prefixes = {length: each for length, each in self._prefixes.items() if each}
            self._lengths = sorted(self._prefixes)

    def _ranges_of(self, key: bytes) -> Iterator[Group]:
        if self._blocks is None:
            self._rebuild()
        assert self._blocks is not None
        for at in range(bisect.bisect_right(self._starts, key)):
            _, highest, members = self._blocks[at]
            if highest is not None and highest <= key:
                continue
            for start, end, groups in members:
                if start <= key and (end is None or key < end):
                    yield from groups.values()

    def _rebuild(self) -> None:
        ordered = sorted(self._ranges.items(), key=lambda each: (each[0][0], each[0][1] or b""))
        self._blocks = []
        for at in range(0, len(ordered), BLOCK):
            members = [(start, end, groups) for (start, end), groups in ordered[at : at + BLOCK]]
            ends = [end for _, end, _ in members if end is not None]
            highest = max(ends) if len(ends) == len(members) else None
            self._blocks.append((members[0][0], highest, members))
        self._starts = [start for start, _, _ in self._blocks]


def prefix_of(key: bytes, range_end: bytes) -> bytes | None:
    """The prefix if the range [key, range_end) has exactly the keys with one prefix, else None. b"": all keys."""
    if key == b"\0" and range_end == b"\0":
        return b""
    return key if (prefix_range(key)[1] or b"\0") == range_end else None
