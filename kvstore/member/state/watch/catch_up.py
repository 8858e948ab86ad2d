"""Assigns the watchers that are behind to passes over the history, and lets the passes take turns. Pure.

A watcher's lag is the number of revisions that it is behind. Invariants:
  1. A watcher of one key or a small range reads no other key's history, unless the history has no links.
  2. Watchers with similar lags share a pass, which starts at the oldest of their revisions. A watcher that arrives
     after the pass has gone by its revision waits for the next pass, together with all other such watchers.
  3. Passes of very different lengths take turns, so a short lag does not wait for a long pass to end. The shorter
     passes add only a fraction to the cost of the longest. A new pass does wait for the first turn of every watcher
     that is waiting with an older revision.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable
from typing import Final

from kvstore.member.state.encoding.key_ranges import KeyRange, key_range
from kvstore.member.state.watch.feed import FeedContext
from kvstore.member.state.watch.history import History, VersionChains
from kvstore.member.state.watch.history_pass import HistoryPass
from kvstore.member.state.watch.watcher import Watcher

SIMILAR_LAG_FACTOR: Final = 8
"""Lags that differ by at most this factor share a pass. All shorter passes together then read a seventh as much as the
longest one."""
ALWAYS_SMALL_KEYS: Final = 16
"""A range with up to this many keys is always small. A larger range is small if it has no more keys than one step may
visit, and no more keys than the watcher's lag: listing the keys must not cost more than reading the entire history."""


class CatchUp:
    """Serves the watchers that are behind, until they can go live."""

    def __init__(self, history: History, context: FeedContext, go_live: Callable[[Watcher], None]) -> None:
        self._history = history
        self._context = context
        self._budget = context.budget
        self._go_live = go_live
        self._arrivals: list[tuple[int, int, Watcher]] = []
        """A heap of (next revision, arrival number, watcher) for the watchers that have no pass yet."""
        self._arrival_count = 0
        self._passes: dict[KeyRange | None, list[HistoryPass]] = {}  # by their range; None means all keys
        self._new_passes: deque[HistoryPass] = deque()  # the passes that have not had a turn yet
        self._long_passes: deque[HistoryPass] = deque()

    @property
    def has_work(self) -> bool:
        return bool(self._arrivals or self._passes)

    def add(self, watcher: Watcher) -> None:
        """Adds a watcher that is in no feed."""
        self._arrival_count += 1
        heapq.heappush(self._arrivals, (watcher.next_revision, self._arrival_count, watcher))

    def step(self) -> None:
        """Runs one step of each kind of work. Most passes end in their first turn, so new passes have their own queue,
        where they do not wait for long ones."""
        self._take_turns(self._long_passes)
        if len(self._new_passes) < self._budget.items:  # a pass needs more memory than a waiting watcher
            self._assign_arrivals()
        self._take_turns(self._new_passes)

    def replaced(self, history: History) -> None:
        """Ends all passes, and lets their watchers continue from another history."""
        self._history = history
        for queue in (self._new_passes, self._long_passes):
            while queue:
                self._end(queue.popleft())

    def _take_turns(self, queue: deque[HistoryPass]) -> None:
        self._budget.renew()
        while queue and not self._budget.is_exhausted:
            history_pass = queue.popleft()
            if history_pass.step(self._go_live):
                self._long_passes.append(history_pass)
            else:
                self._end(history_pass)
            self._budget.charge()

    def _end(self, history_pass: HistoryPass) -> None:
        passes = self._passes[history_pass.keys]
        passes.remove(history_pass)
        if not passes:
            del self._passes[history_pass.keys]
        for watcher in history_pass.evict_all():
            self.add(watcher)

    def _assign_arrivals(self) -> None:
        """Handles one step's worth of arrivals, those with the oldest revision first."""
        history = self._history
        large_ranges: set[KeyRange] = set()
        self._budget.renew()
        while self._arrivals and not self._budget.is_exhausted:
            watcher = heapq.heappop(self._arrivals)[2]
            self._budget.charge()
            if not watcher.alive:
                continue
            if watcher.next_revision > history.revision:
                self._go_live(watcher)
            elif not watcher.sink.ready(watcher):
                watcher.parked = True
            elif watcher.next_revision < history.compact_revision:
                self._context.cancel(watcher)
                watcher.sink.compacted(watcher, history.compact_revision)
            else:
                history_pass = self._pass_for(watcher, large_ranges)
                if watcher.next_revision > history_pass.last_begun:
                    history_pass.feed.add(watcher)
                else:
                    history_pass.latecomers.append(watcher)

    def _pass_for(self, watcher: Watcher, large_ranges: set[KeyRange]) -> HistoryPass:
        """Finds or starts the pass for a watcher. `large_ranges` caches the ranges that turn out not to be small."""
        history, first_revision = self._history, watcher.next_revision
        keys, lag = key_range(watcher.key, watcher.range_end), history.revision + 1 - first_revision
        similar = self._similar_pass(keys, lag)
        if similar is not None:
            return similar
        if keys not in large_ranges:
            newest_links = history.newest_links(keys, min(self._budget.items, max(ALWAYS_SMALL_KEYS, lag)))
            if newest_links is not None:
                chains = VersionChains(history, newest_links, first_revision, self._budget)
                return self._start_pass(first_revision, keys, chains)
            large_ranges.add(keys)
        return self._similar_pass(None, lag) or self._start_pass(first_revision, None, None)

    def _similar_pass(self, keys: KeyRange | None, lag: int) -> HistoryPass | None:
        for history_pass in self._passes.get(keys, []):
            if max(lag, history_pass.initial_lag) <= SIMILAR_LAG_FACTOR * min(lag, history_pass.initial_lag):
                return history_pass
        return None

    def _start_pass(
        self, first_revision: int, keys: KeyRange | None, chains: VersionChains | None
    ) -> HistoryPass:
        history_pass = HistoryPass(self._history, first_revision, keys, chains, self._context)
        self._passes.setdefault(keys, []).append(history_pass)
        self._new_passes.append(history_pass)
        return history_pass
