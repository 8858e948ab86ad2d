"""Delivers events to a set of watchers, in steps. Live writes (live.py) and each pass over the history
(history_pass.py) have their own feed. Pure.

    Group.collected ── release() ──► Group.backlog ── deliver() ──► sinks

Invariants:
  1. Groups take turns. A step is divided equally among the groups that have a backlog, so a group waits for at most one
     turn of each other group, however many watchers and events that group has.
  2. A watcher receives everything that is pending for it in one response, up to the size limits. A group's watchers
     are served in rounds, and events that arrive during a round cost only one more round.
  3. A backlog is bounded. A watcher leaves the feed and falls behind if its sink is full, or if its group's events
     arrive faster than they can be delivered.
"""

import sys
from collections import deque
from collections.abc import Callable
from typing import Final

from kvstore.member.state.watch.events import Events, Response, event_count, index_of
from kvstore.member.state.watch.index import Group, WatchIndex
from kvstore.member.state.watch.watcher import Watcher
from kvstore.shared.scheduler import Budget

BACKLOG_BYTES_MAX: Final = 8 << 20
"""The size in bytes of the largest backlog that may remain after a round, not counting its first revision. This is
twice the buffer of a watch stream, so a burst that the streams can take is not read again from the history."""


class FeedContext:
    """The limits, the callbacks and the counter that several feeds share."""

    def __init__(
        self,
        budget: Budget,
        *,
        fall_behind: Callable[[Watcher], None],
        cancel: Callable[[Watcher], None],
        revision_bytes_max: int = sys.maxsize,
        joins_parts: bool = True,
    ) -> None:
        """`fall_behind` receives a watcher that has left its feed with undelivered events. `cancel` must remove a
        watcher from its feed. `revision_bytes_max` limits the events of one revision with their previous values, and a
        low value also limits backlogs. Without `joins_parts`, sinks get each item of a backlog as a separate part."""
        self.budget = budget
        self.fall_behind = fall_behind
        self.cancel = cancel
        self.revision_bytes_max = revision_bytes_max
        self.backlog_bytes_max = min(BACKLOG_BYTES_MAX, revision_bytes_max)
        self.joins_parts = joins_parts
        self.delivered_count = 0  # events, counted once for each watcher


class Backlog:
    """The events of a group that some of its watchers have not received, and the progress of the current round."""

    def __init__(self, events: Events) -> None:
        self.events = events
        self.waiting: list[Watcher] = []
        """The watchers that this round has not served yet. The next one is at the end."""
        self.needed_from = 0  # the lowest revision that a watcher may need after this round
        self.is_overflowing = False
        self.response: Response | None = None  # the last response, which the next watcher usually needs too


class Feed:
    """Holds watchers in groups, and delivers the events that its owner collects for those groups."""

    def __init__(self, context: FeedContext) -> None:
        self.index = WatchIndex()
        self._context = context
        self._budget = context.budget
        self._queue: deque[Group] = deque()  # the groups that have a backlog, in the order of their turns

    def add(self, watcher: Watcher) -> None:
        """Adds a watcher. The owner must not have collected any event at or after the watcher's next revision."""
        self.index.add(watcher)
        watcher.feed = self

    def remove(self, watcher: Watcher) -> None:
        self.index.remove(watcher)
        watcher.feed = None

    def evict(self, watcher: Watcher, collected_before: int) -> None:
        """Removes a watcher, and advances it to the first revision that may have an event for it. The owner has
        collected all events below the revision `collected_before`."""
        group = watcher.group
        assert group is not None, "the watcher is not in this feed"
        needed_from = collected_before
        for events in (group.collected, group.backlog.events if group.backlog is not None else []):
            start = index_of(events, watcher.next_revision)
            if start < len(events):
                needed_from = min(needed_from, events[start][0])
        watcher.next_revision = max(watcher.next_revision, needed_from)
        self.remove(watcher)

    def release(self, group: Group) -> None:
        """Queues the group's collected events for delivery. They must end with a complete revision."""
        if not group.collected:
            return
        events, group.collected = group.collected, []
        if group.backlog is None:
            group.backlog = Backlog(events)
            self._queue.append(group)
        else:
            group.backlog.events += events
            group.backlog.response = None

    @property
    def has_backlog(self) -> bool:
        return bool(self._queue)

    @property
    def backlog_count(self) -> int:
        """The released events that are not delivered yet, counted once for each watcher."""
        total = 0
        for group in self._queue:
            assert group.backlog is not None
            events, watchers_at = group.backlog.events, dict[int, int]()
            for watcher in group.watchers:
                watchers_at[watcher.next_revision] = watchers_at.get(watcher.next_revision, 0) + 1
            for revision, watcher_count in watchers_at.items():
                total += watcher_count * event_count(events[index_of(events, revision) :])
        return total

    def has_events_for(self, watcher: Watcher) -> bool:
        """Returns whether the watcher's group has events that the watcher has not received."""
        group = watcher.group
        if group is None:
            return False
        events = group.collected or (group.backlog.events if group.backlog is not None else [])
        return bool(events) and events[-1][0] >= watcher.next_revision

    def deliver(self) -> None:
        """Serves watchers until the budget is exhausted, but at least one. The caller renews the budget."""
        queue = self._queue
        items_per_turn = max(1, self._budget.items // max(1, len(queue)))
        while queue:
            group = queue.popleft()
            self._take_turn(group, items_per_turn)
            if group.backlog is not None:
                queue.append(group)
            if self._budget.is_exhausted:
                return

    def serve(self, watcher: Watcher) -> None:
        """Sends one watcher its next response, if there is one, without waiting for its turn."""
        backlog = watcher.group.backlog if watcher.group is not None else None
        if backlog is not None and watcher.next_revision <= backlog.events[-1][0]:
            self._respond(watcher, backlog)
        else:
            self._budget.charge()

    def _take_turn(self, group: Group, items_max: int) -> None:
        """Serves the group's next watchers, until they have used `items_max` items of the budget."""
        backlog = group.backlog
        assert backlog is not None, "only groups with a backlog are queued"
        last_revision = backlog.events[-1][0]
        if not backlog.waiting:
            backlog.waiting = list(group.watchers)
            backlog.waiting.reverse()
            backlog.needed_from = last_revision + 1  # a watcher that is added during the round starts later
        waiting, budget = backlog.waiting, self._budget
        items_left_after = budget.items_left - items_max
        while waiting:
            watcher = waiting.pop()
            if watcher.group is not group or watcher.next_revision > last_revision:
                continue
            self._respond(watcher, backlog)
            # The watcher may have left, and compiled code would then reject a `watcher.group` of None.
            if watcher.next_revision < backlog.needed_from and watcher in group.watchers:
                backlog.needed_from = watcher.next_revision
            if budget.items_left <= items_left_after or budget.is_exhausted:
                break
        if not waiting:
            self._end_round(group, backlog)

    def _end_round(self, group: Group, backlog: Backlog) -> None:
        """Drops the events that all watchers have received."""
        events = backlog.events
        if backlog.needed_from > events[-1][0]:
            group.backlog = None
            return
        del events[: index_of(events, backlog.needed_from)]
        later_events = events[index_of(events, events[0][0] + 1) :]
        backlog.is_overflowing = (
            sum([len(item[1]) for item in later_events]) > self._context.backlog_bytes_max
        )

    def _respond(self, watcher: Watcher, backlog: Backlog) -> None:
        """Sends the next response to a watcher that has events in the backlog, or removes the watcher."""
        context, sink, next_revision = self._context, watcher.sink, watcher.next_revision
        if backlog.is_overflowing:
            self._leave_behind(watcher, backlog)
            return
        response = backlog.response
        if response is None or not response.previous_revision < next_revision <= response.first_revision:
            start = index_of(backlog.events, next_revision)
            response = Response(backlog.events, start, self._budget, joins_parts=context.joins_parts)
            backlog.response = response
        if not sink.ready(watcher, response.size):
            self._leave_behind(watcher, backlog)
            return
        self._budget.charge(1, response.size)
        if not response.parts:
            context.cancel(watcher)
            sink.too_large(watcher, response.first_revision)
            return
        watcher.next_revision = response.last_revision + 1
        context.delivered_count += response.count
        sink.events(watcher, response.last_revision, response.parts, response.count)

    def _leave_behind(self, watcher: Watcher, backlog: Backlog) -> None:
        self._budget.charge()
        self.evict(watcher, backlog.events[-1][0])
        self._context.fall_behind(watcher)
