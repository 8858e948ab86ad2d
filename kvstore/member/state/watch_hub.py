"""Delivers events to watchers: each event once, in order, and as fast as the watcher reads.

    live     has received everything up to `revision`; its group collects writes, and the next turn() delivers them,
             or the one after it if they are for many watchers. It takes several for thousands of them
    behind   starts in the past, or its sink was full: reads history in slices, one each turn, the first a small one
    parked   behind with a full sink: waits for resume(), and needs no memory except its next revision

Pure. Sinks are called only from turn(), never from watch(), cancel() or resume(). Invariants:
  1. A watcher has received all its events below next_revision, and none at or above it.
  2. All events of one revision are delivered in one call.
  3. The group of a live watcher has all its undelivered events. Other watchers are in no group that collects events.
  4. A revision that is written in pieces (Keyspace.suspend) is delivered when it is complete. A watcher that is created
     meanwhile and starts at it reads it from history.
  5. The memory for a slow watcher does not grow: its undelivered live events are dropped, and read again from history.
  6. The events of a large deletion are collected in later turns. Until then, groups that may get some get nothing.
There is no timer: a watcher that starts in the past, or has room again, requests a turn through `wake`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final, Protocol

from kvstore.member.state.key_ranges import KeyRange, overlap
from kvstore.member.state.protobuf import varint
from kvstore.member.state.records import FLAGS_AT, KV_AT, REVISION, key_of, main_of
from kvstore.member.state.watch_index import Events, Group, WatchIndex

SLICE_REVISIONS: Final = 1000
# The first slice after a watcher fell behind is small, so that its first events are delivered at once.
FIRST_SLICE_REVISIONS: Final = 20
SLICE_BYTES: Final = 1 << 20
DELIVERED_AT_ONCE: Final = 1 << 20
"""Bytes in one turn: 1 to 4 ms, since most watchers have a connection of their own."""
WATCHER_COST: Final = 4 << 10
"""In bytes, besides its events."""
_BEHIND_COST: Final = 256
"""In bytes, of a watcher for which there are no events."""
_GO_LIVE_COST: Final = 2 << 10
"""In bytes, of a watcher that has caught up and moves to the live ones."""
POSTPONED_ABOVE: Final = 100
"""More watchers than this get their events one turn later: after the client has its reply, and the other members know
that they may tell theirs."""
READ_AT_ONCE: Final = 150
"""Records of a slice that are read in one turn: 2 ms. A slice may have many more, because it has whole revisions."""
MERGED_BYTES_MAX: Final = 16 << 10
"""Events of one revision are kept together up to this size: it may have a million."""
JOINED_BYTES_MAX: Final = 512 << 10
"""More than this is delivered in parts, without a copy."""
_EVENTS, _KV, _PREV_KV, _DELETE = b"\x5a", b"\x12", b"\x1a", b"\x08\x01"


class Sink(Protocol):
    def ready(self, watcher: Watcher) -> bool:
        """Whether the sink has room. If not, the hub asks again after resume()."""

    def events(self, watcher: Watcher, revision: int, parts: list[bytes], count: int) -> None:
        """Delivers complete revisions up to `revision`, in order. parts: each has whole `events` fields of a
        WatchResponse, and at most JOINED_BYTES_MAX unless it has only one. They are shared, and must not be changed."""

    def compacted(self, watcher: Watcher, compact_revision: int) -> None:
        """The history that the watcher needs is compacted. The watcher has been cancelled."""


class History(Protocol):
    """The key space (kvstore/member/state/mvcc.py)."""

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
    """One whose events are made after it is applied (deletions.py)."""

    revision: int
    keys: KeyRange  # has all that were deleted
    tombstones: Iterator[bytes]  # their records
    replaced_by: Callable[[bytes], bytes]  # the KeyValue bytes before one of them
    on_end: Callable[[], None]  # called when these two are not used any more
    is_begun: bool = False
    waiting: dict[Group, Events] = field(default_factory=dict)
    """The groups that have events and wait for it, each with those of later writes."""


class WatchHub:
    def __init__(
        self, history: History, *, listening: Callable[[bool], None], wake: Callable[[], None]
    ) -> None:
        """listening(True): written() must be called for writes from now on. wake(): turn() has something to do."""
        self._history = history
        self._listening = listening
        self._wake = wake
        self._live = WatchIndex()
        self._touched: dict[Group, None] = {}
        self._is_postponed = False  # until the next turn: the delivery of what has been collected
        self._deletions: deque[LargeDeletion] = deque()  # whose events are not all collected
        self._deliveries: deque[_Delivery] = deque()  # of live events, the oldest first
        self._behind: dict[Watcher, None] = {}  # those behind and not parked, the next one to serve first
        self._behind_index = WatchIndex()
        self._slice_revisions = FIRST_SLICE_REVISIONS
        self._reading: _Slice | None = None  # the slice that is being read, or delivered
        self._joined: _Encoded | None = None
        """The last events from history, and encoded."""
        self.event_count = 0
        self.is_idle = True
        """turn() has nothing to do."""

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
        """start_revision 0: from the next write on. Otherwise the first revision to deliver, past or future."""
        now = self._history.revision
        watcher = Watcher(
            key,
            range_end,
            start_revision or now + 1,
            no_put=no_put,
            no_delete=no_delete,
            prev_kv=prev_kv,
            sink=sink,
        )
        if watcher.next_revision > now + self._history.changing:
            self._go_live(watcher)
        else:
            self._fall_behind(watcher, watcher.next_revision)
            self._wake()
        return watcher

    def cancel(self, watcher: Watcher) -> None:
        """The sink is not called any more."""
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
        """Whether the watcher has received everything up to the current revision, and starts at or before it. Only
        then may a progress response have that revision (etcd 15220, 20221)."""
        group = watcher.group
        return (
            watcher.alive
            and not watcher.behind
            and watcher.next_revision <= self._history.revision + 1
            and (group is None or (not group.pending and watcher.next_revision > group.handed_over))
            and (group is None or self._awaited(group) is None)
        )

    def next_revision(self, watcher: Watcher) -> int:
        """The lowest revision that the watcher has not received, even if it has no events for it."""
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
        collected = sum(_count(group.pending) * len(group.watchers) for group in self._touched)
        return collected + sum(each.encoded.count * len(each.watchers) for each in self._deliveries)

    @property
    def behind_count(self) -> int:
        return self._behind_index.watcher_count

    # Called by the state machine

    def written(self, revision: int, key: bytes, kv: bytes, prev: bytes | None, deleted: bool) -> None:
        """Called for each written version while listening. kv and prev: KeyValue bytes."""
        encoded: dict[bool, bytes] = {}
        for group in self._live.groups_of(key):
            awaited = self._awaited(group) if self._deletions else None
            events = group.pending if awaited is None else awaited.waiting.setdefault(group, [])
            _collect(group, events, revision, kv, prev if group.prev_kv else None, deleted, encoded)
            if group.pending:
                self._touched[group] = None
                self.is_idle = False

    def deleted(self, deletion: LargeDeletion) -> None:
        """Called instead of written() for each of its keys."""
        self._deletions.append(deletion)
        self.is_idle = False

    def turn(self) -> bool:
        """Delivers collected events, then some history. True: there is more to deliver, so call it again soon."""
        if self._deletions:
            self._collect_deleted(self._deletions[0])
        if self._touched:
            many = sum([len(group.watchers) for group in self._touched]) > POSTPONED_ABOVE
            self._is_postponed = many and not self._is_postponed
            if not self._is_postponed:
                touched, self._touched = self._touched, {}
                for group in touched:
                    awaited = self._awaited(group) if self._deletions else None
                    if awaited is not None:
                        awaited.waiting.setdefault(group, [])
                    elif group.pending:
                        self._deliveries.append(_Delivery(group))
        left = DELIVERED_AT_ONCE
        while self._deliveries and left > 0:
            left = self._hand_over(self._deliveries[0], left)
            if not self._deliveries[0].watchers:
                self._deliveries.popleft()
        if self._behind and left > 0:
            self._slice(left)
        if not self._behind:
            self._reading = self._joined = None
        self.is_idle = not (self._touched or self._deletions or self._deliveries or self._behind)
        return not self.is_idle

    def replaced(self, history: History, revision_before: int) -> None:
        """Called when a snapshot has replaced the key space by a later one. Every watcher continues where it was, from
        the new history, or learns that this is compacted. No event is delivered twice, and none from before a
        watcher's start (etcd 15271, 20221)."""
        self._history = history
        self._reading = None
        undelivered: dict[Watcher, int] = {}
        for delivery in reversed(self._deliveries):
            undelivered.update(dict.fromkeys(delivery.watchers, delivery.first))
        self._deliveries.clear()
        for deletion in self._deletions:
            self._touched.update(dict.fromkeys(deletion.waiting))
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
        for group in self._touched:
            group.pending.clear()
        self._touched = {}
        if self._behind:
            self._wake()

    # Large deletions

    def _awaited(self, group: Group) -> LargeDeletion | None:
        """The last one that may have events for a group."""
        for deletion in reversed(self._deletions):
            if overlap(deletion.keys, group.keys):
                return deletion
        return None

    def _collect_deleted(self, deletion: LargeDeletion) -> None:
        """Collects some of its events. After the last, its groups go on."""
        if deletion.is_begun or any(overlap(deletion.keys, group.keys) for group in self._live.groups()):
            deletion.is_begun, size = True, 0
            for read, record in enumerate(deletion.tombstones, 1):
                encoded: dict[bool, bytes] = {}
                prev: bytes | None = None
                for group in self._live.groups_of(key_of(record)):
                    if group.prev_kv and prev is None:
                        prev = deletion.replaced_by(record)
                        size += len(prev)
                    wanted = prev if group.prev_kv else None
                    _collect(group, group.pending, deletion.revision, record[KV_AT:], wanted, True, encoded)
                    deletion.waiting.setdefault(group, [])
                if read >= READ_AT_ONCE or size >= SLICE_BYTES:
                    return
        self._deletions.popleft().on_end()
        for group, later in deletion.waiting.items():
            group.pending += later
            self._touched[group] = None

    # Delivery

    def _hand_over(self, delivery: _Delivery, left: int) -> int:
        """Delivers a live group's events to its watchers, as long as `left` is positive; returns the rest of it. Those
        without room fall behind."""
        first, last, encoded, watchers = delivery.first, delivery.last, delivery.encoded, delivery.watchers
        parts, count, cost = encoded.parts, encoded.count, encoded.size + WATCHER_COST
        while watchers and left > 0:
            watcher = watchers.popleft()
            if watcher.group is not delivery.group or watcher.next_revision > last:
                continue
            left -= cost
            sink = watcher.sink
            if not sink.ready(watcher):
                self._leave(watcher)
                self._fall_behind(watcher, max(watcher.next_revision, first))
                self._park(watcher)
            elif watcher.next_revision > first:
                self._deliver(watcher, encoded.events, last)
            else:
                watcher.next_revision = last + 1
                self.event_count += count
                sink.events(watcher, last, parts, count)
        return left

    def _deliver(self, watcher: Watcher, events: Events, last: int) -> int:
        """Delivers the events from the watcher's next revision on, in one call. It has then received everything up to
        `last`. Returns their size."""
        first = watcher.next_revision
        watcher.next_revision = last + 1
        if first > events[0][0]:
            events = [event for event in events if event[0] >= first]
            if not events:
                return 0
        if self._joined is None or self._joined.events != events:
            self._joined = _Encoded(events)
        encoded = self._joined
        self.event_count += encoded.count
        watcher.sink.events(watcher, events[-1][0], encoded.parts, encoded.count)
        return encoded.size

    # History

    def _slice(self, left: int) -> None:
        """Reads one slice of history, for the watcher whose turn it is and for all others that need the same slice. A
        large one takes several turns, and so does its delivery to many watchers. left: as for _hand_over()."""
        history, reading = self._history, self._reading
        if reading is None or (reading.served is None and reading.first < history.compact_revision):
            lead = next(iter(self._behind))
            if lead.next_revision < history.compact_revision:
                self._reading = None
                self._refuse(lead, history.compact_revision)
                return
            first = lead.next_revision
            reading = self._reading = _Slice(first, list(self._behind), REVISION.pack(first, 0), first - 1)
        if reading.served is None:
            if not self._read(reading):
                return
            self._slice_revisions = min(4 * self._slice_revisions, SLICE_REVISIONS)
            first, last = reading.first, reading.last
            reading.served = deque([each for each in reading.watchers if first <= each.next_revision <= last])
        while reading.served and left > 0:
            watcher = reading.served.popleft()
            if watcher in self._behind:  # neither cancelled nor parked meanwhile
                left -= self._serve(watcher, reading)
        if not reading.served:
            self._reading = None

    def _serve(self, watcher: Watcher, reading: _Slice) -> int:
        """Delivers what a slice has for a watcher. Returns what it costs."""
        if not watcher.sink.ready(watcher):
            self._park(watcher)
            return 0
        del self._behind[watcher]
        self._behind[watcher] = None  # moves it to the end of the queue
        events = reading.found.get(watcher.group) if watcher.group is not None else None
        size = _BEHIND_COST
        if events:
            size = WATCHER_COST + self._deliver(watcher, events, reading.last)
        else:
            watcher.next_revision = reading.last + 1
        if watcher.alive and watcher.next_revision > self._history.revision:
            self._leave(watcher)
            self._go_live(watcher)
            size += _GO_LIVE_COST
        return size

    def _read(self, reading: _Slice) -> bool:
        """Reads up to READ_AT_ONCE records or SLICE_BYTES of a slice. Returns whether it is complete. It ends before
        the next revision after enough revisions or SLICE_BYTES."""
        history, index, found = self._history, self._behind_index, reading.found
        size_max = reading.size + SLICE_BYTES
        for read, record in enumerate(history.history(*REVISION.unpack(reading.position))):
            main = main_of(record)
            if main != reading.last:
                enough = min(self._slice_revisions, SLICE_REVISIONS)
                if reading.revisions >= enough or reading.size >= SLICE_BYTES:
                    return True
                reading.last, reading.revisions = main, reading.revisions + 1
            if read == READ_AT_ONCE or reading.size >= size_max:
                reading.position = record[:12]
                return False
            reading.size += len(record)
            encoded: dict[bool, bytes] = {}
            kv: bytes | None = None
            for group in index.groups_of(key_of(record)):
                if kv is None:
                    kv = record[KV_AT:]
                prev = history.before(record) if group.prev_kv else None
                reading.size += len(prev or b"")
                events = found.get(group)
                if events is None:
                    events = found[group] = []
                _collect(group, events, main, kv, prev, bool(record[FLAGS_AT]), encoded)
        reading.last = history.revision
        return True

    def _refuse(self, watcher: Watcher, compact_revision: int) -> None:
        if not watcher.sink.ready(watcher):
            self._park(watcher)
            return
        self.cancel(watcher)
        watcher.sink.compacted(watcher, compact_revision)

    # Changes of a watcher's place: live, behind, parked

    def _go_live(self, watcher: Watcher) -> None:
        watcher.behind = watcher.parked = False
        self._live.add(watcher)
        self._listening(True)

    def _fall_behind(self, watcher: Watcher, next_revision: int) -> None:
        watcher.behind = True
        watcher.next_revision = next_revision
        self._slice_revisions = FIRST_SLICE_REVISIONS
        self._behind_index.add(watcher)
        self._behind[watcher] = None
        self.is_idle = False

    def _park(self, watcher: Watcher) -> None:
        watcher.parked = True
        self._behind.pop(watcher, None)

    def _leave(self, watcher: Watcher) -> None:
        if watcher.behind:
            self._behind_index.remove(watcher)
            self._behind.pop(watcher, None)
        else:
            self._live.remove(watcher)
            if not self._live.watcher_count:
                self._listening(False)


class _Encoded:
    """Events as sinks get them. Made once for all: they may share what they make of it."""

    __slots__ = ("count", "events", "parts", "size")

    def __init__(self, events: Events) -> None:
        self.events = events
        self.count = _count(events)
        parts = [part for _, part, _ in events]
        self.size = sum(map(len, parts))
        self.parts = [b"".join(parts)] if self.size <= JOINED_BYTES_MAX else parts


class _Delivery:
    """Events of a live group, on their way to its watchers. watchers: those that are still to get them."""

    __slots__ = ("encoded", "first", "group", "last", "watchers")

    def __init__(self, group: Group) -> None:
        self.group = group
        events, group.pending = group.pending, []
        self.first, self.last = events[0][0], events[-1][0]
        self.encoded = _Encoded(events)
        self.watchers = deque(group.watchers)
        group.handed_over = self.last


@dataclass(slots=True, eq=False)
class _Slice:
    """A part of history that is being read for the watchers that were behind at the start."""

    first: int
    watchers: list[Watcher]
    position: bytes  # of the next record to read
    last: int  # the last revision that was begun
    revisions: int = 0
    size: int = 0  # bytes read
    found: dict[Group, Events] = field(default_factory=dict)
    served: deque[Watcher] | None = None
    """Once it is read: those of the watchers that are still to get their events."""


def _collect(
    group: Group,
    events: Events,
    revision: int,
    kv: bytes,
    prev: bytes | None,
    deleted: bool,
    encoded: dict[bool, bytes],
) -> None:
    """Adds the event to `events`, unless the group's filters exclude it. `encoded` caches encodings between groups."""
    if group.no_delete if deleted else group.no_put:
        return
    with_prev = prev is not None
    event = encoded.get(with_prev)
    if event is None:
        event = encoded[with_prev] = _encode(kv, prev, deleted)
    if events and events[-1][0] == revision and len(events[-1][1]) + len(event) <= MERGED_BYTES_MAX:
        _, before, count = events[-1]
        events[-1] = revision, before + event, count + 1
    else:
        events.append((revision, event, 1))


def _count(events: Events) -> int:
    return sum([count for _, _, count in events])


def _encode(kv: bytes, prev: bytes | None, deleted: bool) -> bytes:
    """An encoded `events` field of a WatchResponse."""
    parts: Iterable[bytes] = (_DELETE if deleted else b"", _KV, varint(len(kv)), kv)
    if prev is not None:
        parts = (*parts, _PREV_KV, varint(len(prev)), prev)
    event = b"".join(parts)
    return b"".join((_EVENTS, varint(len(event)), event))
