"""Finds the watchers of a key. Watchers with the same range and options form a group, for which events are encoded
once. Pure."""

from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING

from kvstore.member.state.encoding.key_ranges import KeyRange, key_range
from kvstore.member.state.watch.events import Events
from kvstore.member.state.watch.range_map import RangeMap
from kvstore.member.state.watch.watcher import Watcher

if TYPE_CHECKING:
    from kvstore.member.state.watch.feed import Backlog

GroupKey = tuple[bytes, bytes, bool, bool, bool]


@dataclass(slots=True, eq=False)
class Group:
    """Watchers with the same range and options, and their undelivered events."""

    keys: KeyRange
    no_put: bool
    no_delete: bool
    prev_kv: bool
    watchers: dict[Watcher, None]
    collected: Events
    """The events that may not be delivered yet, because their last revision may be incomplete."""
    backlog: Backlog | None = None
    """The earlier events, which are being delivered."""


class WatchIndex:
    """Groups watchers by range and options, and finds the groups that match a key."""

    def __init__(self) -> None:
        self.groups: dict[GroupKey, Group] = {}
        self.watcher_count = 0
        self._groups_by_range: RangeMap[Group] = RangeMap()

    def add(self, watcher: Watcher) -> None:
        group_key = _group_key_of(watcher)
        group = self.groups.get(group_key)
        if group is None:
            keys = key_range(watcher.key, watcher.range_end)
            group = Group(keys, watcher.no_put, watcher.no_delete, watcher.prev_kv, {}, [])
            self.groups[group_key] = group
            self._groups_by_range.add(watcher.key, watcher.range_end, group)
        group.watchers[watcher] = None
        watcher.group = group
        self.watcher_count += 1

    def remove(self, watcher: Watcher) -> None:
        group = watcher.group
        assert group is not None, "the watcher is in no group here"
        del group.watchers[watcher]
        watcher.group = None
        self.watcher_count -= 1
        if not group.watchers:
            del self.groups[_group_key_of(watcher)]
            self._groups_by_range.remove(watcher.key, watcher.range_end, group)

    def groups_of(self, key: bytes) -> list[Group]:
        return self._groups_by_range.values_at(key)

    def watchers(self, count_max: int | None = None) -> list[Watcher]:
        """Returns the first `count_max` watchers, or all of them."""
        count = self.watcher_count if count_max is None else count_max
        watchers: list[Watcher] = []
        for group in self.groups.values():
            watchers += islice(group.watchers, count - len(watchers))
            if len(watchers) == count:
                break
        return watchers


def _group_key_of(watcher: Watcher) -> GroupKey:
    return watcher.key, watcher.range_end, watcher.no_put, watcher.no_delete, watcher.prev_kv
