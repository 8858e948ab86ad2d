"""Delivers events to watchers: each event once, in order, and as fast as the watcher reads. A watcher's sink is the
stream that receives its events. The hub moves each watcher between three states:

    live     receives its events as they are written (live.py)
    behind   starts in the past, or could not keep up: receives its events from the history (catch_up.py)
    parked   behind with a full sink: waits for resume(), and needs no memory except its next revision

Pure. Sinks are called only from deliver() and work_off_backlog(), neither of which may be called while a revision is
partially applied. Invariants:
  1. A watcher has received all its events below next_revision, and none at or above it.
  2. All events of one revision are delivered in one call.
  3. Groups of watchers take turns, and so do passes over the history, so a long backlog or lag does not block other
     watchers (feed.py, catch_up.py).
  4. A partially applied revision (Keyspace.suspend) is delivered when it is complete. A watcher that is created
     in the meantime and starts at that revision reads it from history.
  5. The memory for a slow watcher does not grow: its undelivered live events are dropped, and read again from history.
  6. A watcher with prev_kv is canceled at a revision whose events exceed `revision_bytes_max`. A small request can
     replace any number of large values, and by invariant 2 their events would all be in memory together.
There is no timer: the hub calls `wake` if a watcher starts in the past, or when a watcher's sink has room again.
"""

import sys
from collections.abc import Callable

from kvstore.member.state.watch.catch_up import CatchUp
from kvstore.member.state.watch.feed import FeedContext
from kvstore.member.state.watch.gathering import GATHERED_LAG_MIN, Gathering
from kvstore.member.state.watch.history import History
from kvstore.member.state.watch.live import LargeDeletion, LiveEvents
from kvstore.member.state.watch.watcher import Sink, Watcher
from kvstore.shared.scheduler import Budget


class WatchHub:
    """Creates and cancels watchers, and passes them between live delivery and catching up."""

    def __init__(
        self,
        history: History,
        *,
        listening: Callable[[bool], None],
        wake: Callable[[], None],
        budget: Budget | None = None,
        revision_bytes_max: int = sys.maxsize,
    ) -> None:
        """The hub calls `listening(True)` when written() must be called for each write from now on, and
        `listening(False)` when that is no longer needed. It calls `wake` when work arises other than through
        written() and deleted()."""
        self._history = history
        self._listening = listening
        self._wake = wake
        self._context = FeedContext(
            budget or Budget(),
            fall_behind=self._fall_behind,
            cancel=self.cancel,
            revision_bytes_max=revision_bytes_max,
        )
        self._live = LiveEvents(self._context)
        self._catch_up = CatchUp(history, self._context, self._go_live)
        self._gathering = Gathering()
        self.behind_count = 0  # includes the parked watchers

    def limit_revisions(self, revision_bytes_max: int) -> None:
        self._context.revision_bytes_max = revision_bytes_max

    # Called by services

    def watch(
        self,
        key: bytes,
        range_end: bytes,
        start_revision: int,
        *,
        no_put: bool = False,
        no_delete: bool = False,
        prev_kv: bool = False,
        sink: Sink,
    ) -> Watcher:
        """Creates a watcher. `start_revision` is the first revision to deliver, past or future, or 0 for the next
        write."""
        current_revision = self._history.revision
        watcher = Watcher(
            key,
            range_end,
            start_revision or current_revision + 1,
            no_put=no_put,
            no_delete=no_delete,
            prev_kv=prev_kv,
            sink=sink,
        )
        # A partially applied revision counts as past (invariant 4).
        if watcher.next_revision > current_revision + self._history.changing:
            self._go_live(watcher)
            return watcher
        if range_end and current_revision - watcher.next_revision >= GATHERED_LAG_MIN:
            self._gathering.add(watcher)
            self._set_behind(watcher, True)
        else:
            self._fall_behind(watcher)
        self._wake()
        return watcher

    def cancel(self, watcher: Watcher) -> None:
        """Cancels a watcher. Its sink is not called again."""
        if not watcher.alive:
            return
        watcher.alive = False
        if watcher.feed is not None:
            watcher.feed.remove(watcher)
        self._set_behind(watcher, False)

    def resume(self, watcher: Watcher) -> None:
        """Called when the watcher's sink has room again."""
        if watcher.alive and watcher.parked:
            watcher.parked = False
            self._catch_up.add(watcher)
            self._wake()

    def synced(self, watcher: Watcher) -> bool:
        """Whether the watcher has received everything up to the current revision, and starts at or before that
        revision. Only then may a progress response carry the current revision (see etcd bugs 15220 and 20221)."""
        return (
            watcher.alive
            and not watcher.behind
            and watcher.next_revision <= self._history.revision + 1
            and not self._live.may_have_events_for(watcher)
        )

    def next_revision(self, watcher: Watcher) -> int:
        """The revision from which another watcher could continue this one. If the watcher is synced, that is the next
        revision to be written."""
        if self.synced(watcher):
            return self._history.revision + 1
        return watcher.next_revision

    @property
    def listening(self) -> bool:
        return self._live.feed.index.watcher_count > 0

    @property
    def watcher_count(self) -> int:
        return self._live.feed.index.watcher_count + self.behind_count

    @property
    def event_count(self) -> int:
        """The events that were delivered, counted once for each watcher."""
        return self._context.delivered_count

    @property
    def pending_count(self) -> int:
        """The live events that are not delivered yet, counted once for each watcher."""
        return self._live.pending_count

    # Called by the state machine

    def written(self, revision: int, key: bytes, kv: bytes, prev: bytes | None, deleted: bool) -> None:
        """Called for each written version while the hub is listening. `kv` and `prev` are encoded KeyValues."""
        self._live.written(revision, key, kv, prev, deleted)

    def deleted(self, deletion: LargeDeletion) -> None:
        """Called once for a large deletion, instead of written() for each of its keys."""
        self._live.deletions.append(deletion)

    def deliver(self) -> bool:
        """Delivers events to one step's worth of live watchers, and counts an iteration for the new watchers that wait
        for more arrivals (gathering.py). Returns True if it should be called again in the next iteration."""
        if self._gathering.watchers:
            for watcher in self._gathering.advance():
                self._catch_up.add(watcher)
        if self._live.has_events:
            self._live.deliver()
        return self._live.has_events or bool(self._gathering.watchers)

    @property
    def has_backlog(self) -> bool:
        """Whether work_off_backlog() has work to do."""
        return bool(self._live.deletions) or self._catch_up.has_work

    def work_off_backlog(self) -> bool:
        """Runs one step of the long work: collects the events of a large deletion, and serves watchers that are behind.
        Returns whether such work remains."""
        if self._live.deletions and self._live.collect_deleted():
            self._wake()
        if self._catch_up.has_work:
            self._catch_up.step()
        return self.has_backlog

    def replaced(self, history: History, revision_before: int) -> None:
        """Called when a snapshot has replaced the key space with a newer one. Every watcher continues where it was,
        from the new history, or is notified that its revision is compacted. No event is delivered twice, and none from
        before a watcher's start (see etcd bugs 15271 and 20221)."""
        self._history = history
        self._catch_up.replaced(history)
        for watcher in self._live.evict_all(revision_before):
            if watcher.next_revision > history.revision:
                self._go_live(watcher)
            else:
                self._fall_behind(watcher)
        if self.has_backlog:
            self._wake()

    # Transitions of a watcher that is in no feed

    def _go_live(self, watcher: Watcher) -> None:
        self._live.feed.add(watcher)
        self._set_behind(watcher, False)

    def _fall_behind(self, watcher: Watcher) -> None:
        self._catch_up.add(watcher)
        self._set_behind(watcher, True)

    def _set_behind(self, watcher: Watcher, is_behind: bool) -> None:
        self.behind_count += is_behind - watcher.behind
        watcher.behind = is_behind
        self._listening(self.listening)
