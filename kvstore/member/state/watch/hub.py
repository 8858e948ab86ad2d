"""Delivers events to watchers: each event once, in order, and as fast as the watcher reads. A watcher's sink
is the stream that receives its events. Watchers with the same range and options form a group. A watcher is in one of
three states:

    live     has received everything up to `revision`; its group collects writes, and deliver() hands them over.
             Delivery to thousands of watchers takes several calls
    behind   starts in the past, or its sink was full: work_off_backlog() reads one slice of history for many watchers
    parked   behind with a full sink: waits for resume(), and needs no memory except its next revision

Pure. Sinks are called only from deliver() and work_off_backlog(), neither of which may be called while a revision is
partially applied. Invariants:
  1. A watcher has received all its events below next_revision, and none at or above it.
  2. All events of one revision are delivered in one call.
  3. The group of a live watcher has all its undelivered events. Other watchers are in no group that collects events.
  4. A partially applied revision (Keyspace.suspend) is delivered when it is complete. A watcher that is created
     in the meantime and starts at that revision reads it from history.
  5. The memory for a slow watcher does not grow: its undelivered live events are dropped, and read again from history.
  6. The events of a large deletion are collected in later steps. Until then, groups that overlap it receive nothing.
  7. A watcher with prev_kv is canceled at a revision whose events exceed `revision_bytes_max`. A small request can
     replace any number of large values, and by invariant 2 their events would all be in memory together.
There is no timer: the hub calls `wake` if a watcher starts in the past, or when a watcher's sink has room again.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final, Protocol

from kvstore.member.state.encoding.key_ranges import KeyRange, overlap
from kvstore.member.state.encoding.protobuf import varint
from kvstore.member.state.encoding.records import FLAGS_AT, KV_AT, POSITION_SIZE, REVISION, key_of, main_of
from kvstore.member.state.watch.index import Events, Group, WatchIndex
from kvstore.shared.scheduler import Budget, Job

MERGED_BYTES_MAX: Final = 16 << 10
"""Events of one revision are concatenated only up to this size, because a revision may have a million events."""
_EVENTS = b"\x5a"  # the tag of WatchResponse.events
_KV, _PREV_KV = b"\x12", b"\x1a"  # the tags of Event.kv and Event.prev_kv
_DELETE = b"\x08\x01"  # Event.type, set to DELETE


class Sink(Protocol):
    def ready(self, watcher: Watcher) -> bool:
        """Whether the sink has room. If not, the hub asks again after WatchHub.resume() has been called."""

    def events(self, watcher: Watcher, revision: int, parts: list[bytes], count: int) -> None:
        """Delivers complete revisions up to `revision`, in order. Each item of `parts` holds complete `events` fields
        of a WatchResponse. An item exceeds the byte budget of one step only if it holds a single event. The parts are
        shared between watchers and must not be modified."""

    def compacted(self, watcher: Watcher, compact_revision: int) -> None:
        """Reports that the history that the watcher needs is compacted. The watcher has been canceled."""

    def too_large(self, watcher: Watcher, revision: int) -> None:
        """Reports that the events of `revision` do not fit into memory with their previous values. The watcher has
        received all earlier events, and has been canceled."""


class History(Protocol):
    """The key space (kvstore/member/state/mvcc/keyspace.py)."""

    revision: int
    compact_revision: int

    @property
    def changing(self) -> bool: ...

    def history(self, revision: int, sub: int = 0) -> Iterator[bytes]: ...

    def before(self, record: bytes) -> bytes | None: ...


@dataclass(slots=True, eq=False, repr=False)
class Watcher:
    key: bytes
    range_end: bytes
    next_revision: int  # only a lower bound for live watchers: see WatchHub.next_revision
    no_put: bool
    no_delete: bool
    prev_kv: bool
    sink: Sink
    group: Group | None = None
    behind: bool = False
    parked: bool = False
    alive: bool = True

    def __repr__(self) -> str:
        state = "cancelled" if not self.alive else "behind" if self.behind else "live"
        return f"<Watcher {self.key!r}..{self.range_end!r} {state} next_revision={self.next_revision}>"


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


class WatchHub:
    """Matches writes to watchers, and lets watchers that are behind catch up from the history."""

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
        self._budget = budget or Budget()
        self._revision_bytes_max = revision_bytes_max
        self._live = WatchIndex()
        self._groups_with_events: dict[Group, None] = {}  # the groups that have new events for deliver()
        self._deletions: deque[LargeDeletion] = deque()
        """The deletions whose events have not all been collected yet."""
        self._deliveries: deque[_Delivery] = deque()  # the deliveries of live events, oldest first
        self._behind: dict[Watcher, None] = {}
        """The watchers that are behind and not parked, in the order in which they will be served."""
        self._behind_index = WatchIndex()
        self._catch_up_job: Job[None] | None = None
        self._last_encoded: _Encoded | None = None
        """The last events that were delivered from history, cached with their encoding."""
        self.event_count = 0
        self.is_idle = True
        """True if neither deliver() nor work_off_backlog() has anything to do."""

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
        else:
            self._fall_behind(watcher, watcher.next_revision)
            self._wake()
        return watcher

    def cancel(self, watcher: Watcher) -> None:
        """Cancels a watcher. Its sink is not called again."""
        if not watcher.alive:
            return
        watcher.alive = False
        self._leave(watcher)

    def resume(self, watcher: Watcher) -> None:
        """Called when the watcher's sink has room again."""
        if watcher.alive and watcher.parked:
            watcher.parked = False
            self._behind[watcher] = None
            self.is_idle = False
            self._wake()

    def synced(self, watcher: Watcher) -> bool:
        """Whether the watcher has received everything up to the current revision, and starts at or before that
        revision. Only then may a progress response carry the current revision (see etcd bugs 15220 and 20221)."""
        group = watcher.group
        return (
            watcher.alive
            and not watcher.behind
            and watcher.next_revision <= self._history.revision + 1
            and (group is None or (not group.pending and watcher.next_revision > group.handed_over))
            and (group is None or self._awaited_deletion(group) is None)
        )

    def next_revision(self, watcher: Watcher) -> int:
        """The lowest revision that the watcher has not received, even if that revision has no events for the
        watcher."""
        if self.synced(watcher):
            return self._history.revision + 1
        return watcher.next_revision

    @property
    def listening(self) -> bool:
        return self._live.watcher_count > 0

    @property
    def watcher_count(self) -> int:
        return self._live.watcher_count + self._behind_index.watcher_count

    @property
    def pending_count(self) -> int:
        """Events that are not delivered yet, counted once for each watcher."""
        collected_count = sum(
            _count(group.pending) * len(group.watchers) for group in self._groups_with_events
        )
        return collected_count + sum(
            delivery.encoded.count * len(delivery.watchers) for delivery in self._deliveries
        )

    @property
    def behind_count(self) -> int:
        return self._behind_index.watcher_count

    # Called by the state machine

    def written(self, revision: int, key: bytes, kv: bytes, prev: bytes | None, deleted: bool) -> None:
        """Called for each written version while the hub is listening. `kv` and `prev` are encoded KeyValues."""
        encoded: dict[bool, bytes] = {}
        for group in self._live.groups_of(key):
            deletion = self._awaited_deletion(group) if self._deletions else None
            events = group.pending if deletion is None else deletion.waiting.setdefault(group, [])
            self._collect(group, events, revision, kv, prev if group.prev_kv else None, deleted, encoded)
            if group.pending:
                self._groups_with_events[group] = None
                self.is_idle = False

    def deleted(self, deletion: LargeDeletion) -> None:
        """Called once for a large deletion, instead of written() for each of its keys."""
        self._deletions.append(deletion)
        self.is_idle = False

    def deliver(self) -> bool:
        """Delivers collected events to one step's worth of live watchers. Returns True if it should be called again
        soon."""
        groups, self._groups_with_events = self._groups_with_events, {}
        for group in groups:
            deletion = self._awaited_deletion(group) if self._deletions else None
            if deletion is not None:
                deletion.waiting.setdefault(group, [])
            elif group.pending:
                self._deliveries.append(_Delivery(group, self._budget.bytes_max))
        self._budget.renew()
        while self._deliveries and not self._budget.is_exhausted:
            self._hand_over(self._deliveries[0])
            if not self._deliveries[0].watchers:
                self._deliveries.popleft()
        self._update_idle()
        return bool(self._groups_with_events or self._deliveries)

    @property
    def has_backlog(self) -> bool:
        """Whether work_off_backlog() has work to do."""
        return bool(self._deletions or self._behind)

    def work_off_backlog(self) -> bool:
        """Runs one step of the long work: collects the events of a large deletion, and serves watchers that are behind.
        Returns whether such work remains."""
        if self._deletions:
            self._collect_deleted(self._deletions[0])
        if self._behind:
            self._budget.renew()
            self._catch_up_job = self._catch_up_job or self._catch_up()
            if next(self._catch_up_job, True):  # a running job yields None
                self._catch_up_job = None
        self._update_idle()
        return self.has_backlog

    def _update_idle(self) -> None:
        if not self._behind:
            self._catch_up_job = self._last_encoded = None
        self.is_idle = not (self._groups_with_events or self._deletions or self._deliveries or self._behind)

    def replaced(self, history: History, revision_before: int) -> None:
        """Called when a snapshot has replaced the key space with a newer one. Every watcher continues where it was,
        from the new history, or is notified that its revision is compacted. No event is delivered twice, and none from
        before a watcher's start (see etcd bugs 15271 and 20221)."""
        self._history = history
        self._catch_up_job = None
        undelivered: dict[Watcher, int] = {}
        for delivery in reversed(self._deliveries):
            undelivered.update(dict.fromkeys(delivery.watchers, delivery.first))
        self._deliveries.clear()
        for deletion in self._deletions:
            self._groups_with_events.update(dict.fromkeys(deletion.waiting))
            revision_before = min(revision_before, deletion.revision - 1)
        self._deletions.clear()
        for watcher in list(self._live.watchers()):
            pending = watcher.group.pending if watcher.group is not None else []
            missed = undelivered.get(watcher, pending[0][0] if pending else revision_before + 1)
            start = max(watcher.next_revision, missed)
            watcher.next_revision = start
            if start <= history.revision:
                self._leave(watcher)
                self._fall_behind(watcher, start)
        for group in self._groups_with_events:
            group.pending.clear()
        self._groups_with_events = {}
        if self._behind:
            self._wake()

    def _collect(
        self,
        group: Group,
        events: Events,
        revision: int,
        kv: bytes,
        prev: bytes | None,
        deleted: bool,
        encoded: dict[bool, bytes],
    ) -> None:
        """Adds the event to `events`, unless the group's filters exclude it. `encoded` caches encodings between
        groups."""
        if group.no_delete if deleted else group.no_put:
            return
        with_prev = prev is not None
        event = encoded.get(with_prev)
        if event is None:
            event = encoded[with_prev] = _encode(kv, prev, deleted)
        if not events or events[-1][0] != revision:
            events.append((revision, event, 1, len(event)))
            return
        _, last_fields, count, size = events[-1]
        size += len(event)
        if group.prev_kv and size > self._revision_bytes_max:
            while events and events[-1][0] == revision:
                events.pop()
            events.append((revision, b"", 0, size))  # marks the revision as too large
        elif len(last_fields) + len(event) <= MERGED_BYTES_MAX:
            events[-1] = revision, last_fields + event, count + 1, size
        else:
            events.append((revision, event, 1, size))

    # Large deletions

    def _awaited_deletion(self, group: Group) -> LargeDeletion | None:
        """Returns the last pending large deletion that may have events for the group."""
        for deletion in reversed(self._deletions):
            if overlap(deletion.keys, group.keys):
                return deletion
        return None

    def _collect_deleted(self, deletion: LargeDeletion) -> None:
        """Collects one step's worth of a deletion's events. After the last event, the waiting groups resume."""
        if deletion.is_begun or any(overlap(deletion.keys, group.keys) for group in self._live.groups()):
            deletion.is_begun = True
            self._budget.renew()
            for record in deletion.tombstones:
                encoded: dict[bool, bytes] = {}
                prev: bytes | None = None
                for group in self._live.groups_of(key_of(record)):
                    if group.prev_kv and prev is None:
                        prev = deletion.replaced_by(record)
                    prev_kv = prev if group.prev_kv else None
                    self._collect(
                        group, group.pending, deletion.revision, record[KV_AT:], prev_kv, True, encoded
                    )
                    deletion.waiting.setdefault(group, [])
                if self._budget.should_yield(1, len(prev or b"")):
                    return
        self._deletions.popleft().on_end()
        for group, later_events in deletion.waiting.items():
            group.pending += later_events
            self._groups_with_events[group] = None
        if deletion.waiting:
            self._wake()

    # Delivery

    def _hand_over(self, delivery: _Delivery) -> None:
        """Delivers a live group's events until the budget is exhausted. Watchers without room fall behind."""
        first, last, encoded, watchers = delivery.first, delivery.last, delivery.encoded, delivery.watchers
        parts, count, budget = encoded.parts, encoded.count, self._budget
        while watchers and not budget.is_exhausted:
            watcher = watchers.popleft()
            if watcher.group is not delivery.group or watcher.next_revision > last:
                continue
            budget.charge(1, encoded.size)
            sink = watcher.sink
            if not sink.ready(watcher):
                self._leave(watcher)
                self._fall_behind(watcher, max(watcher.next_revision, first))
                self._park(watcher)
            elif watcher.next_revision > first or encoded.too_large:
                self._deliver(watcher, encoded.events, last)
            else:
                watcher.next_revision = last + 1
                self.event_count += count
                sink.events(watcher, last, parts, count)

    def _deliver(self, watcher: Watcher, events: Events, last: int) -> int:
        """Delivers, in one call, the events at or after the watcher's next revision. The watcher has then received
        everything up to `last`. Returns the size of the delivered events in bytes."""
        first = watcher.next_revision
        watcher.next_revision = last + 1
        if first > events[0][0]:
            events = [event for event in events if event[0] >= first]
            if not events:
                return 0
        if self._last_encoded is None or self._last_encoded.events != events:
            self._last_encoded = _Encoded(events, self._budget.bytes_max)
        encoded = self._last_encoded
        if encoded.too_large:
            earlier_events = [event for event in events if event[0] < encoded.too_large]
            watcher.next_revision = first
            size = self._deliver(watcher, earlier_events, encoded.too_large - 1) if earlier_events else 0
            if watcher.alive:
                self.cancel(watcher)
                watcher.sink.too_large(watcher, encoded.too_large)
            return size
        self.event_count += encoded.count
        watcher.sink.events(watcher, events[-1][0], encoded.parts, encoded.count)
        return encoded.size

    # History

    def _catch_up(self) -> Job[None]:
        """Reads one slice of history for the next watcher in the queue, and delivers it to all watchers that need
        it."""
        history, watchers = self._history, list(self._behind)
        first = watchers[0].next_revision
        if first < history.compact_revision:
            self._refuse(watchers[0], history.compact_revision)
            return
        history_slice = _Slice(first)
        while not self._read(history_slice):
            yield
            if first < history.compact_revision:
                return
        for watcher in watchers:
            # A watcher may have been canceled or parked since.
            if watcher in self._behind and first <= watcher.next_revision <= history_slice.last:
                self._serve(watcher, history_slice)
                if self._budget.is_exhausted:
                    yield

    def _serve(self, watcher: Watcher, history_slice: _Slice) -> None:
        """Delivers a slice of history to one watcher. The watcher becomes live if it has caught up."""
        if not watcher.sink.ready(watcher):
            self._park(watcher)
            return
        del self._behind[watcher]
        self._behind[watcher] = None  # moves it to the end of the queue
        events = history_slice.events.get(watcher.group) if watcher.group is not None else None
        self._budget.charge(1, self._deliver(watcher, events, history_slice.last) if events else 0)
        watcher.next_revision = history_slice.last + 1
        if watcher.alive and watcher.next_revision > self._history.revision:
            self._leave(watcher)
            self._go_live(watcher)

    def _read(self, history_slice: _Slice) -> bool:
        """Reads one step's worth of records, and returns whether the slice is complete."""
        history, budget = self._history, self._budget
        for record in history.history(*REVISION.unpack(history_slice.position)):
            main = main_of(record)
            if main != history_slice.last and (
                history_slice.records >= budget.bulk_items or history_slice.size >= budget.bytes_max
            ):
                return True
            if budget.is_exhausted:
                history_slice.position = record[:POSITION_SIZE]
                return False
            size = len(record)
            encoded: dict[bool, bytes] = {}
            for group in self._behind_index.groups_of(key_of(record)):
                prev = history.before(record) if group.prev_kv else None
                size += len(prev or b"")
                events = history_slice.events.setdefault(group, [])
                self._collect(group, events, main, record[KV_AT:], prev, bool(record[FLAGS_AT]), encoded)
            history_slice.last, history_slice.records, history_slice.size = (
                main,
                history_slice.records + 1,
                history_slice.size + size,
            )
            budget.charge(1, size)
        history_slice.last = history.revision
        return True

    def _refuse(self, watcher: Watcher, compact_revision: int) -> None:
        """Cancels a watcher whose history is compacted. If its sink is full, the watcher is parked until it can be
        notified."""
        if not watcher.sink.ready(watcher):
            self._park(watcher)
            return
        self.cancel(watcher)
        watcher.sink.compacted(watcher, compact_revision)

    # Transitions between the watcher states: live, behind, parked

    def _go_live(self, watcher: Watcher) -> None:
        watcher.behind = watcher.parked = False
        self._live.add(watcher)
        self._listening(True)

    def _fall_behind(self, watcher: Watcher, next_revision: int) -> None:
        watcher.behind = True
        watcher.next_revision = next_revision
        self._behind_index.add(watcher)
        self._behind[watcher] = None
        self.is_idle = False

    def _park(self, watcher: Watcher) -> None:
        watcher.parked = True
        self._behind.pop(watcher, None)

    def _leave(self, watcher: Watcher) -> None:
        """Removes the watcher from the index of its current state."""
        if watcher.behind:
            self._behind_index.remove(watcher)
            self._behind.pop(watcher, None)
        else:
            self._live.remove(watcher)
            if not self._live.watcher_count:
                self._listening(False)


class _Encoded:
    """Events in the form that sinks receive. All sinks get the same `parts` object, so they can also share any data
    that they derive from it."""

    __slots__ = ("count", "events", "parts", "size", "too_large")

    def __init__(self, events: Events, joined_max: int) -> None:
        self.events = events
        self.count = _count(events)
        parts = [event[1] for event in events]  # the encoded fields
        self.too_large = 0 if all(parts) else events[parts.index(b"")][0]
        """The first revision whose events were discarded, or 0."""
        self.size = sum(map(len, parts))
        self.parts = [b"".join(parts)] if self.size <= joined_max else parts


class _Delivery:
    """The events of a live group that are being delivered. `watchers` are those that have not received them yet."""

    __slots__ = ("encoded", "first", "group", "last", "watchers")

    def __init__(self, group: Group, joined_max: int) -> None:
        self.group = group
        events, group.pending = group.pending, []
        self.first, self.last = events[0][0], events[-1][0]
        self.encoded = _Encoded(events, joined_max)
        self.watchers = deque(group.watchers)
        group.handed_over = self.last


class _Slice:
    """A run of complete revisions from the history, with the events of each group that is behind."""

    def __init__(self, first: int) -> None:
        self.position = REVISION.pack(first, 0)  # the position of the next record to read
        self.last = first - 1  # the last revision that was begun
        self.records = self.size = 0
        self.events: dict[Group, Events] = {}


def _count(events: Events) -> int:
    """Returns the total of the event counts in `events`."""
    return sum([event[2] for event in events])


def _encode(kv: bytes, prev: bytes | None, deleted: bool) -> bytes:
    """Encodes one event as an `events` field of a WatchResponse."""
    parts: Iterable[bytes] = (_DELETE if deleted else b"", _KV, varint(len(kv)), kv)
    if prev is not None:
        parts = (*parts, _PREV_KV, varint(len(prev)), prev)
    event = b"".join(parts)
    return b"".join((_EVENTS, varint(len(event)), event))
