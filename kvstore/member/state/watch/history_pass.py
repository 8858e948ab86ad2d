"""One pass from a past revision to the newest one, which any number of watchers share. Pure.

A pass alternates between reading a slice of history and delivering it. Once it has read everything, it hands its
watchers over to live delivery. Each step of that hand-over first reads the latest writes, so a watcher needs only one
more response, even if the writes never stop.
"""

from collections.abc import Callable, Iterator
from typing import Final

from kvstore.member.state.encoding.key_ranges import KeyRange
from kvstore.member.state.encoding.records import FLAGS_AT, KV_AT, POSITION_SIZE, REVISION, key_of, main_of
from kvstore.member.state.watch.events import Change
from kvstore.member.state.watch.feed import Feed, FeedContext
from kvstore.member.state.watch.history import History, VersionChains
from kvstore.member.state.watch.index import Group
from kvstore.member.state.watch.watcher import Watcher

SLICE_GROUPS_MAX: Final = 8
"""A scan's slice grows with the number of its groups, up to this factor. Each slice costs every watcher a response, and
responses would be small if many groups divided a slice of the usual size."""
_GROUPS_PER_ITEM: Final = 16  # adding an event to this many groups takes about one item of a step's budget


class HistoryPass:
    """Reads the history of all keys, or only of the small range `keys`, for the watchers in `feed`."""

    def __init__(
        self,
        history: History,
        first_revision: int,
        keys: KeyRange | None,
        chains: VersionChains | None,
        context: FeedContext,
    ) -> None:
        """`chains` reads the range `keys` from `first_revision` on. Both are None for a pass over all keys."""
        self.keys = keys
        self.feed = Feed(context)
        self.initial_lag = history.revision + 1 - first_revision  # the revisions that the pass had to cover
        self.last_begun = first_revision - 1
        """The last revision from which a record was read. Watchers that need only later revisions can still join."""
        self.latecomers: list[Watcher] = []  # the watchers that wait for the next pass
        self.read_cost = 0  # the budget items that were spent on reading
        self._history = history
        self._chains = chains
        self._budget = context.budget
        self._revision_bytes_max = context.revision_bytes_max
        self._position = REVISION.pack(first_revision, 0)  # all earlier records have been read
        self._backlog_bytes_max = context.backlog_bytes_max
        self._groups_with_events: dict[Group, None] = {}
        self._slice_records = self._slice_bytes = 0
        self._is_slice_complete = False

    def add(self, watcher: Watcher) -> None:
        """Adds a watcher, or keeps it for the next pass if this pass has gone by its revision. A scan that has read
        nothing yet moves its start back instead."""
        if watcher.next_revision <= self.last_begun:
            if self.keys is not None or self.read_cost:
                self.latecomers.append(watcher)
                return
            self.last_begun = watcher.next_revision - 1
            self._position = REVISION.pack(watcher.next_revision, 0)
        self.feed.add(watcher)

    def step(self, go_live: Callable[[Watcher], None]) -> bool:
        """Works until the budget is exhausted or a slice is delivered. Returns False if the pass is over, because it
        has no watchers or cannot continue. The caller must then call evict_all()."""
        if not self._is_slice_complete:
            items_before = self._budget.items_left
            is_readable = main_of(self._position) >= self._history.compact_revision
            if not (self.feed.index.watcher_count and is_readable and self._renew_chains()):
                return False
            self._read()
            self.read_cost += items_before - self._budget.items_left
        if self._is_slice_complete:
            self._release()
            self.feed.deliver()
            if not self.feed.has_backlog:
                self._is_slice_complete, self._slice_records, self._slice_bytes = False, 0, 0
        elif self.last_begun == self._history.revision < main_of(self._position):
            self._release()
            self._hand_over(go_live)
        return self.feed.index.watcher_count > 0

    def evict_all(self) -> list[Watcher]:
        """Removes and returns all watchers and latecomers, each advanced to the first revision that it needs."""
        watchers = self.feed.index.watchers()
        for watcher in watchers:
            self.feed.evict(watcher, main_of(self._position))
        watchers += self.latecomers
        self.latecomers = []
        return watchers

    def _renew_chains(self) -> bool:
        """Extends a pass over a small range to the writes since it has listed the range's keys. Returns False if the
        range is no longer small."""
        next_revision = main_of(self._position)
        if self.keys is None or self._chains is None:
            return True
        if not self._chains.last_revision < next_revision <= self._history.revision:
            return True
        newest_links = self._history.newest_links(self.keys, self._budget.items)
        if newest_links is not None:
            self._chains = VersionChains(self._history, newest_links, next_revision, self._budget)
        return newest_links is not None

    def _slice_limits(self) -> tuple[int, int]:
        """Returns the number of records and of bytes at which a slice is full."""
        budget = self._budget
        if self.keys is not None:
            # Small ranges can have thousands of passes, so those must not hold events for many steps.
            return budget.items, budget.bytes_max
        factor_max = max(1, self._backlog_bytes_max // (2 * budget.bytes_max))  # no backlog may overflow
        factor = min(len(self.feed.index.groups), SLICE_GROUPS_MAX, factor_max)
        return factor * budget.bulk_items, factor * budget.bytes_max

    def _read(self) -> None:
        """Collects events until the budget is exhausted, the slice is complete, or there are no more records."""
        budget, chains = self._budget, self._chains
        records: Iterator[bytes] = (
            self._history.history(*REVISION.unpack(self._position)) if chains is None else chains.records()
        )
        records_max, bytes_max = self._slice_limits()
        for record in records:
            if not record:  # PAUSED
                return
            revision = main_of(record)
            is_slice_full = self._slice_records >= records_max or self._slice_bytes >= bytes_max
            self._is_slice_complete = is_slice_full and revision != self.last_begun
            if self._is_slice_complete or budget.is_exhausted:
                self._position = record[:POSITION_SIZE]
                return
            size = self._collect(revision, record)
            self.last_begun = revision
            self._slice_records += 1
            self._slice_bytes += size
            budget.charge(1, size)
        self.last_begun = self._history.revision if chains is None else chains.last_revision
        self._position = REVISION.pack(self.last_begun + 1, 0)

    def _collect(self, revision: int, record: bytes) -> int:
        """Adds a record's event to the groups that watch its key. Returns the number of bytes that were read."""
        groups = self.feed.index.groups_of(key_of(record))
        if not groups:
            return len(record)
        if len(groups) > 1:  # overlapping groups each need time and memory for the event
            self._slice_records += min(len(groups), SLICE_GROUPS_MAX) - 1
            self._budget.charge(len(groups) // _GROUPS_PER_ITEM)
        change = Change(revision, record[KV_AT:], None, bool(record[FLAGS_AT]))
        for group in groups:
            if group.prev_kv and change.prev is None:
                change.prev = self._history.before(record)
            change.add_to(group.collected, group, self._revision_bytes_max)
            self._groups_with_events[group] = None
        return len(record) + len(change.prev or b"")

    def _release(self) -> None:
        for group in self._groups_with_events:
            self.feed.release(group)
        self._groups_with_events.clear()

    def _hand_over(self, go_live: Callable[[Watcher], None]) -> None:
        """Sends one step's worth of watchers their remaining events, and passes them to `go_live`."""
        feed = self.feed
        for watcher in feed.index.watchers(self._budget.items):
            feed.serve(watcher)
            if watcher.feed is feed and not feed.has_events_for(watcher):
                feed.evict(watcher, self.last_begun + 1)
                go_live(watcher)
            if self._budget.is_exhausted:
                return
