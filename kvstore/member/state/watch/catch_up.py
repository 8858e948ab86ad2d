"""Assigns the watchers that are behind to passes over the history, and lets the passes take turns. Pure.

A watcher's lag is the number of revisions that it is behind. A pass either follows the links between the versions of a
small range, or is a scan, which reads the history of all keys. Invariants:
  1. A watcher of one key reads no other key's history, unless the history has no links.
  2. Watchers of ranges with similar lags form a cohort. A cohort follows links only while all its ranges are small and
     together cost a fraction of a scan. After that, the entire cohort shares one scan.
  3. Watchers are admitted in batches, and a scan starts only when its batch is admitted. Later arrivals form the next
     batch, so they cannot postpone the scan. A watcher that arrives after a pass has gone by its revision waits for
     the next pass, together with all other such watchers.
  4. Passes of very different lengths take turns, so a short lag does not wait for a long pass to end. The shorter
     passes add only a fraction to the cost of the longest. A new pass does wait for the first turn of earlier passes.
"""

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
LINKS_COST_DIVISOR: Final = 4
"""A cohort may spend its lag divided by this number on links, in budget items, or two steps if that is more. A scan
costs at least one item per revision, so this limits the work that is wasted if the cohort needs a scan after all."""
FREE_ITEMS_PER_RANGE: Final = 4
"""The budget items that each small range adds to that allowance. They cost less than creating the watch did."""


class Cohort:
    """The passes for the watchers of ranges with similar lags."""

    def __init__(self, lag: int, allowance: int) -> None:
        self.lag = lag  # of the first watcher
        self.allowance = allowance  # the budget items that may still be spent on links
        self.linked_count = 0  # the passes that follow links
        self.scan: HistoryPass | None = None

    @property
    def needs_scan(self) -> bool:
        return self.scan is not None or self.allowance < 0


class CatchUp:
    """Serves the watchers that are behind, until they can go live."""

    def __init__(self, history: History, context: FeedContext, go_live: Callable[[Watcher], None]) -> None:
        self._history = history
        self._context = context
        self._budget = context.budget
        self._go_live = go_live
        self._arrivals: list[tuple[int, int, Watcher]] = []
        """A heap of (next revision, arrival number, watcher) for the watchers of the next batch."""
        self._arrival_count = 0
        self._batch: list[tuple[int, int, Watcher]] = []  # the heap that is being admitted
        self._cohorts: list[Cohort] = []
        self._cohort_of: dict[HistoryPass, Cohort] = {}  # has no passes of single keys
        self._linked_passes: dict[KeyRange, list[HistoryPass]] = {}
        self._held_scans: deque[HistoryPass] = deque()  # the scans that wait until the batch is admitted
        self._held_linked: deque[HistoryPass] = deque()  # the other passes wait too, unless there are many
        self._new_passes: deque[HistoryPass] = deque()  # the passes that have not had a turn yet
        self._long_passes: deque[HistoryPass] = deque()

    @property
    def has_work(self) -> bool:
        return bool(self._arrivals or self._batch or self._linked_passes or self._cohorts)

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
        if not self._batch or len(self._held_linked) >= self._budget.items:
            self._start(self._held_linked)
        if not self._batch:
            self._start(self._held_scans)
        self._take_turns(self._new_passes)
        if not self._batch:
            self._cohorts = [
                cohort for cohort in self._cohorts if cohort.linked_count or cohort.scan is not None
            ]

    def replaced(self, history: History) -> None:
        """Ends all passes, and lets their watchers continue from another history."""
        self._history = history
        for queue in (self._held_scans, self._held_linked, self._new_passes, self._long_passes):
            while queue:
                self._end(queue.popleft())

    def _start(self, held_passes: deque[HistoryPass]) -> None:
        self._new_passes.extend(held_passes)
        held_passes.clear()

    def _take_turns(self, queue: deque[HistoryPass]) -> None:
        self._budget.renew()
        while queue and not self._budget.is_exhausted:
            history_pass = queue.popleft()
            if self._take_turn(history_pass):
                self._long_passes.append(history_pass)
            else:
                self._end(history_pass)
            self._budget.charge()

    def _take_turn(self, history_pass: HistoryPass) -> bool:
        """Returns False if the pass is over."""
        cohort = self._cohort_of.get(history_pass)
        if cohort is None:
            return history_pass.step(self._go_live)
        if history_pass is cohort.scan:
            # The scan waits for the cohort's other passes, which each join it in their next turn.
            return cohort.linked_count > 0 or history_pass.step(self._go_live)
        if cohort.needs_scan:
            for watcher in history_pass.evict_all():
                self._budget.charge()
                if watcher.alive:
                    self._scan_of(cohort).add(watcher)
            return False
        cost_before = history_pass.read_cost
        continues = history_pass.step(self._go_live)
        if cohort.linked_count > 1:  # a single range has no other range to share a scan with
            cohort.allowance -= history_pass.read_cost - cost_before
        return continues

    def _end(self, history_pass: HistoryPass) -> None:
        keys = history_pass.keys
        if keys is None:
            self._cohort_of.pop(history_pass).scan = None
        else:
            self._linked_passes[keys].remove(history_pass)
            if not self._linked_passes[keys]:
                del self._linked_passes[keys]
            if history_pass in self._cohort_of:
                self._cohort_of.pop(history_pass).linked_count -= 1
        for watcher in history_pass.evict_all():
            self.add(watcher)

    def _assign_arrivals(self) -> None:
        """Admits one step's worth of the batch, the watchers with the oldest revision first."""
        history = self._history
        if not self._batch:
            self._batch, self._arrivals = self._arrivals, []
        self._budget.renew()
        while self._batch and not self._budget.is_exhausted:
            watcher = heapq.heappop(self._batch)[2]
            self._budget.charge()
            if not watcher.alive:
                continue
            if watcher.next_revision > history.revision:
                self._go_live(watcher)
            elif not watcher.sink.ready(watcher, 0):
                watcher.parked = True
            elif watcher.next_revision < history.compact_revision:
                self._context.cancel(watcher)
                watcher.sink.compacted(watcher, history.compact_revision)
            else:
                self._pass_for(watcher).add(watcher)

    def _pass_for(self, watcher: Watcher) -> HistoryPass:
        """Finds or creates the pass for a watcher."""
        keys = key_range(watcher.key, watcher.range_end)
        lag = self._history.revision + 1 - watcher.next_revision
        for history_pass in self._linked_passes.get(keys, []):
            if _are_similar(lag, history_pass.initial_lag):
                return history_pass
        if not watcher.range_end:
            return self._follow_links(keys, lag) or self._scan_of(self._cohort_for(lag))
        cohort, items_before = self._cohort_for(lag), self._budget.items_left
        linked_pass = None if cohort.needs_scan else self._follow_links(keys, lag)
        if linked_pass is None:
            return self._scan_of(cohort)
        cohort.allowance += FREE_ITEMS_PER_RANGE - (items_before - self._budget.items_left)
        cohort.linked_count += 1
        self._cohort_of[linked_pass] = cohort
        return linked_pass

    def _cohort_for(self, lag: int) -> Cohort:
        for cohort in self._cohorts:
            if _are_similar(lag, cohort.lag):
                return cohort
        self._cohorts.append(Cohort(lag, max(2 * self._budget.items, lag // LINKS_COST_DIVISOR)))
        return self._cohorts[-1]

    def _follow_links(self, keys: KeyRange, lag: int) -> HistoryPass | None:
        """Creates a pass that follows the links of a range. Returns None if the range is not small."""
        history = self._history
        newest_links = history.newest_links(keys, min(self._budget.items, max(ALWAYS_SMALL_KEYS, lag)))
        if newest_links is None:
            return None
        first_revision = history.revision + 1 - lag
        chains = VersionChains(history, newest_links, first_revision, self._budget)
        history_pass = HistoryPass(history, first_revision, keys, chains, self._context)
        self._linked_passes.setdefault(keys, []).append(history_pass)
        self._held_linked.append(history_pass)
        return history_pass

    def _scan_of(self, cohort: Cohort) -> HistoryPass:
        """Finds or creates a cohort's scan."""
        scan = cohort.scan
        if scan is None:
            scan = HistoryPass(self._history, self._history.revision + 1, None, None, self._context)
            cohort.scan = scan
            self._cohort_of[scan] = cohort
            self._held_scans.append(scan)
        return scan


def _are_similar(lag: int, other_lag: int) -> bool:
    return max(lag, other_lag) <= SIMILAR_LAG_FACTOR * min(lag, other_lag)
