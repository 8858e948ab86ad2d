"""Matches writes to the watchers that are up to date. Pure.

The events of a large deletion are collected in later steps. Until then, the groups that overlap the deletion receive no
new events, and all other groups are unaffected.
"""

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from kvstore.member.state.encoding.key_ranges import KeyRange, overlap
from kvstore.member.state.encoding.records import KV_AT, key_of
from kvstore.member.state.watch.events import Change, Events, event_count
from kvstore.member.state.watch.feed import Feed, FeedContext
from kvstore.member.state.watch.index import Group
from kvstore.member.state.watch.watcher import Watcher


@dataclass(slots=True, eq=False)
class LargeDeletion:
    """A deletion whose events are generated after it has been applied (apply/deletions.py)."""

    revision: int
    keys: KeyRange  # contains all deleted keys
    tombstones: Iterator[bytes]  # the tombstone records
    replaced_by: Callable[[bytes], bytes]  # returns the encoded KeyValue that a tombstone deleted
    on_end: Callable[[], None]  # called when `tombstones` and `replaced_by` are no longer needed
    is_begun: bool = False
    waiting: dict[Group, Events] = field(default_factory=dict)
    """The groups whose delivery waits until this deletion's events have been collected, each with its events from later
    writes."""


class LiveEvents:
    """Collects the events of writes for the watchers in `feed`, and releases them when they are complete."""

    def __init__(self, context: FeedContext) -> None:
        self.feed = Feed(context)
        self.deletions: deque[LargeDeletion] = deque()
        """The deletions whose events have not all been collected yet."""
        self._budget = context.budget
        self._context = context
        self._groups_with_events: dict[Group, None] = {}  # the groups that deliver() has yet to release

    @property
    def has_events(self) -> bool:
        """Whether deliver() has work to do."""
        return bool(self._groups_with_events) or self.feed.has_backlog

    @property
    def pending_count(self) -> int:
        """The events that are not delivered yet, counted once for each watcher."""
        groups = self._groups_with_events
        collected_count = sum([event_count(group.collected) * len(group.watchers) for group in groups])
        return collected_count + self.feed.backlog_count

    def may_have_events_for(self, watcher: Watcher) -> bool:
        """Returns whether a write that is already applied may still cause an event for the watcher."""
        if self.feed.has_events_for(watcher):
            return True
        return watcher.group is not None and self._awaited_deletion(watcher.group) is not None

    def written(self, revision: int, key: bytes, kv: bytes, prev: bytes | None, deleted: bool) -> None:
        """Collects the event of one written version. `kv` and `prev` are encoded KeyValues."""
        groups = self.feed.index.groups_of(key)
        if not groups:
            return
        change = Change(revision, kv, prev, deleted)
        for group in groups:
            deletion = self._awaited_deletion(group) if self.deletions else None
            events = group.collected if deletion is None else deletion.waiting.setdefault(group, [])
            change.add_to(events, group, self._context.revision_bytes_max)
            if group.collected:
                self._groups_with_events[group] = None

    def deliver(self) -> None:
        """Releases the collected events, and serves one step's worth of watchers."""
        groups, self._groups_with_events = self._groups_with_events, {}
        for group in groups:
            deletion = self._awaited_deletion(group) if self.deletions else None
            if deletion is None:
                self.feed.release(group)
            else:
                deletion.waiting.setdefault(group, [])
        self._budget.renew()
        self.feed.deliver()

    def collect_deleted(self) -> bool:
        """Collects one step's worth of the first deletion's events. Returns True if the deletion is complete and groups
        have waited for it."""
        deletion, index = self.deletions[0], self.feed.index
        if deletion.is_begun or any(overlap(deletion.keys, group.keys) for group in index.groups.values()):
            deletion.is_begun = True
            self._budget.renew()
            for record in deletion.tombstones:
                change = Change(deletion.revision, record[KV_AT:], None, True)
                for group in index.groups_of(key_of(record)):
                    if group.prev_kv and change.prev is None:
                        change.prev = deletion.replaced_by(record)
                    change.add_to(group.collected, group, self._context.revision_bytes_max)
                    deletion.waiting.setdefault(group, [])
                if self._budget.should_yield(1, len(change.prev or b"")):
                    return False
        self.deletions.popleft().on_end()
        for group, later_events in deletion.waiting.items():
            group.collected += later_events
            self._groups_with_events[group] = None
        return bool(deletion.waiting)

    def evict_all(self, revision: int) -> list[Watcher]:
        """Removes and returns all watchers, each advanced to the first revision that it needs. `revision` is the last
        revision that was written."""
        collected_before = self.deletions[0].revision if self.deletions else revision + 1
        watchers = self.feed.index.watchers()
        for watcher in watchers:
            self.feed.evict(watcher, collected_before)
        self.deletions.clear()
        return watchers

    def _awaited_deletion(self, group: Group) -> LargeDeletion | None:
        """Returns the last pending large deletion that may have events for the group."""
        for deletion in reversed(self.deletions):
            if overlap(deletion.keys, group.keys):
                return deletion
        return None
