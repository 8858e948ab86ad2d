"""Checks the watch hub against the nine properties that etcd's own tests check.

A sink receives the events of a watcher, and is sometimes full. A turn is one call of StateMachine.turn().
"""

import tempfile
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.pb.mvccpb_pb2 import Event
from kvstore.shared.scheduler import STEP_BULK_ITEMS, STEP_ITEMS
from tests.support.depth import scaled
from tests.unit.state.harness import Model, RecordingSink, Replica, matches

KEYS = [b"a", b"a1", b"a2", b"b", b"b\xff", b"c", b"q" * 600, b"q" * 600 + b"1"]
RANGES = [
    *((key, b"") for key in KEYS),
    (b"\0", b"\0"),
    (b"a", b"b"),
    (b"a", b"b\xff"),
    (b"a1", b"\0"),
    (b"b", b"c"),
    (b"q" * 600, b"r"),
    (b"a", b"a2"),
]
STEPS = st.one_of(
    st.tuples(st.just("put"), st.sampled_from(KEYS), st.binary(max_size=3)),
    st.tuples(st.just("put"), st.sampled_from(KEYS), st.binary(max_size=3)),
    st.tuples(st.just("delete"), st.sampled_from(RANGES)),
    st.tuples(st.just("compact"), st.integers(0, 12)),
    st.tuples(st.just("burst"), st.lists(st.sampled_from(KEYS), min_size=2, max_size=8)),
    st.tuples(st.just("turn")),
    st.tuples(st.just("turn")),
    st.tuples(st.just("ready"), st.integers(0, 7), st.booleans()),
    st.tuples(st.just("cancel"), st.integers(0, 7)),
    st.tuples(st.just("reopen")),
    st.tuples(
        st.just("watch"),
        st.sampled_from(RANGES),
        st.integers(-15, 6),
        st.booleans(),
        st.sampled_from([(False, False), (False, False), (True, False), (False, True)]),
    ),
)


class Watch:
    """A watcher with its sink and start revision. These and the model determine which events it must receive."""

    def __init__(self, sink, watcher, start):
        self.sink = sink
        self.watcher = watcher
        self.start = start
        self.cancelled_at = None

    def expected(self, model):
        watcher, events = self.watcher, []
        for revision, event in model.events:
            if revision < self.start or not matches(event.kv.key, watcher.key, watcher.range_end):
                continue
            if watcher.no_put if event.type == Event.PUT else watcher.no_delete:
                continue
            copy = Event()
            copy.CopyFrom(event)
            if not watcher.prev_kv:
                copy.ClearField("prev_kv")
            events.append(copy)
        return events

    def check(self, model, *, complete):
        """Checks that the sink has a prefix of the expected events that ends between revisions.

        This covers etcd's properties filter, order, uniqueness, atomicity, prevKV and isCreate. With `complete`, the
        sink must have all events, which covers reliability.
        """
        expected, received = self.expected(model), self.sink.received
        for event, expected_event in zip(received, expected):
            if event.prev_kv != expected_event.prev_kv:
                assert not event.HasField("prev_kv"), "prev_kv is not the previous version"
                assert event.kv.mod_revision <= model.compacted, "prev_kv missing, not compacted"
                event.prev_kv.CopyFrom(expected_event.prev_kv)
        assert received == expected[: len(received)]
        if len(received) < len(expected) and received:
            assert received[-1].kv.mod_revision < expected[len(received)].kv.mod_revision, (
                "a revision was split"
            )
        if complete and self.sink.compacted_at is None and self.cancelled_at is None:
            assert len(received) == len(expected), "events are missing"


class Run:
    def __init__(self, directory, watches_max=8):
        self.replica = Replica(directory)
        self.watches_max = watches_max
        self.model = Model()
        self.watches = []

    def step(self, name, *arguments):
        getattr(self, name)(*arguments)

    def put(self, key, value):
        self.model.write({key: (value, 0)}, set())
        self.replica.put(key, value)

    def burst(self, keys):
        for key in keys:
            self.put(key, b"")

    def delete(self, bounds):
        self.model.write({}, {kv.key for kv in self.model.within(*bounds)})
        self.replica.delete(*bounds)

    def compact(self, back):
        revision = self.model.revision - back
        if revision > self.model.compacted:
            self.replica.compact(revision)
            self.model.compacted = revision

    def turn(self):
        self.replica.step()

    def ready(self, number, has_room):
        if number < len(self.watches):
            watch = self.watches[number]
            watch.sink.is_ready = has_room
            if has_room:
                self.replica.machine.hub.resume(watch.watcher)

    def cancel(self, number):
        if number < len(self.watches) and self.watches[number].cancelled_at is None:
            self.watches[number].cancelled_at = self.model.revision
            self.replica.machine.hub.cancel(self.watches[number].watcher)

    def reopen(self):
        """Installs a snapshot of the replica's own state, once everything is stored. No event may be repeated."""
        machine = self.replica.machine
        machine.flush()
        path = self.replica.directory + "/copy"
        machine.database.snapshot_to(path)
        machine.switch_to(machine.database.open_snapshot(path))()

    def watch(self, bounds, offset, prev_kv, filters):
        if len(self.watches) >= self.watches_max:
            return
        start = max(self.model.revision + offset, 0)
        sink = RecordingSink()
        no_put, no_delete = filters
        watcher = self.replica.machine.hub.watch(
            *bounds, start, no_put=no_put, no_delete=no_delete, prev_kv=prev_kv, sink=sink
        )
        self.watches.append(Watch(sink, watcher, start or self.model.revision + 1))

    def check(self, *, complete):
        hub = self.replica.machine.hub
        for watch in self.watches:
            watch.check(self.model, complete=complete)
            if hub.synced(watch.watcher):
                watch.check(self.model, complete=True)  # bookmarkable: a synced watcher has all events
                assert watch.start <= self.model.revision + 1, "a future watch must not report progress"
            if watch.sink.compacted_at is not None:
                received = watch.sink.received
                resume_revision = received[-1].kv.mod_revision + 1 if received else watch.start
                assert resume_revision < watch.sink.compacted_at, (
                    "the watcher was canceled although it needs no compacted revision"
                )


@settings(max_examples=scaled(200))
@given(
    st.lists(STEPS, max_size=60), st.sampled_from([1, 3, STEP_ITEMS]), st.sampled_from([2, STEP_BULK_ITEMS])
)
def test_against_the_model(steps, items, bulk_items):
    """`items` limits the watchers of a step and the keys of a small range, and `bulk_items` the events of a
    response."""
    with tempfile.TemporaryDirectory() as directory:
        run = Run(directory)
        budget = run.replica.machine.scheduler.budget
        budget.items, budget.bulk_items = items, bulk_items
        for name, *arguments in steps:
            run.step(str(name), *arguments)
            run.check(complete=False)
        for number in range(len(run.watches)):
            run.ready(number, True)
        run.replica.turns()
        run.check(complete=True)
        run.replica.machine.abandon()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(scaled(6)))
def test_long_histories_against_the_model(tmp_path, seed):
    """Keys have enough versions for anchors, and compactions remove the versions to which links point."""
    random, run = Random(seed), Run(str(tmp_path), watches_max=30)
    budget = run.replica.machine.scheduler.budget
    budget.items, budget.bulk_items = random.choice((2, 5, 50)), random.choice((3, 100))
    budget.bytes_max = random.choice((200, 1 << 20))
    for number in range(200):
        run.burst(random.choices(KEYS, weights=(30, 10, 1, 1, 1, 1, 5, 1), k=random.randint(0, 5)))
        if random.random() < 0.05:
            run.delete(random.choice(RANGES))
        if random.random() < 0.02:
            run.compact(random.choice((0, 100, 200)))
        if random.random() < 0.1:
            run.replica.machine.flush()
        if random.random() < 0.01:
            run.reopen()
        if number > 50 and random.random() < 0.2:
            lag = random.randint(0, run.model.revision - max(1, run.model.compacted))
            run.watch(random.choice(RANGES), -lag, random.random() < 0.5, (False, False))
        run.ready(random.randrange(30), random.random() < 0.7)
        if random.random() < 0.02:
            run.cancel(random.randrange(30))
        for _ in range(random.choice((0, 1, 3, 10))):
            run.turn()
    for number in range(len(run.watches)):
        run.ready(number, True)
    run.replica.turns()
    run.check(complete=True)
    assert not run.replica.machine.hub.behind_count
    run.replica.machine.abandon()


def start_watch(replica, key, start=0):
    sink = RecordingSink()
    return sink, replica.machine.hub.watch(key, b"", start, sink=sink)


def test_watch_from_a_past_revision_requests_a_turn(replica):
    replica.put(b"k", b"1")
    replica.turns()
    wakeups = []
    replica.machine.on_work.append(lambda: wakeups.append(1))
    sink, _ = start_watch(replica, b"k", start=2)
    assert wakeups and not sink.batches, "watch() itself delivers no events"


@pytest.mark.slow
def test_slow_watcher_takes_no_memory_for_events(replica):
    slow, watcher = start_watch(replica, b"k")
    slow.is_ready = False
    fast, _ = start_watch(replica, b"k")
    for _ in range(3000):
        replica.put(b"k", b"x")
        replica.machine.turn()
    assert watcher.parked and watcher.group is None
    assert len(fast.received) == 3000 and not slow.received
    assert replica.machine.hub.behind_count == 1
    slow.is_ready = True
    replica.machine.hub.resume(watcher)
    replica.turns()
    assert slow.keys == fast.keys
    assert max(len(events) for _, events in slow.batches) <= STEP_BULK_ITEMS


def test_sink_may_cancel_and_create_watchers_during_events(replica):
    hub = replica.machine.hub
    later = RecordingSink()

    class RewatchingSink(RecordingSink):
        def events(self, watcher, revision, encoded, count):
            super().events(watcher, revision, encoded, count)
            hub.cancel(watcher)
            hub.watch(b"k", b"", revision, sink=later)

    first = RewatchingSink()
    hub.watch(b"k", b"", 0, sink=first)
    replica.put(b"k")
    replica.put(b"k")
    replica.turns()
    assert first.keys == [(2, b"k"), (3, b"k")]
    assert later.keys == [(3, b"k")]
    assert hub.watcher_count == 1


def test_watchers_continue_after_a_snapshot_is_installed(tmp_path):
    """A lagging follower installs its leader's state, as in etcd's issues 15271 and 20221."""
    leader, follower = Replica(str(tmp_path / "leader")), Replica(str(tmp_path / "follower"))
    for replica in (leader, follower):
        replica.put(b"k", b"1")
    current, _ = start_watch(follower, b"k")
    future, _ = start_watch(follower, b"k", start=6)
    old, _ = start_watch(follower, b"k", start=2)
    follower.turns()
    stale, stale_watcher = start_watch(follower, b"k")
    stale.is_ready = False
    follower.put(b"k", b"2")
    leader.put(b"k", b"2")
    follower.turns()
    for number in range(3, 7):
        leader.put(b"k", b"%d" % number)
    leader.compact(4)
    leader.machine.flush()
    leader.machine.database.snapshot_to(str(tmp_path / "copy"))
    follower.machine.switch_to(follower.machine.database.open_snapshot(str(tmp_path / "copy")))()
    follower.turns()
    assert [revision for revision, _ in current.keys] == [3, 4, 5, 6, 7]
    assert [revision for revision, _ in future.keys] == [6, 7]
    assert [revision for revision, _ in old.keys] == [2, 3, 4, 5, 6, 7]
    stale.is_ready = True
    follower.machine.hub.resume(stale_watcher)
    follower.turns()
    assert stale.compacted_at == 4 and not stale.received
    leader.machine.abandon()
    follower.machine.abandon()


def test_a_snapshot_arrives_while_many_watchers_are_being_admitted(tmp_path, request):
    leader, follower = Replica(str(tmp_path / "leader")), Replica(str(tmp_path / "follower"))
    for replica in (leader, follower):
        request.addfinalizer(replica.machine.abandon)
        for number in range(300):
            replica.put(b"k%03d" % number, b"1")
    follower.turns()
    hub, sinks = follower.machine.hub, [RecordingSink() for _ in range(600)]
    for sink in sinks:
        hub.watch(b"k", b"l", 295, sink=sink)
    hub._catch_up.step()
    assert hub._catch_up._held_scans
    for number in range(3):
        leader.put(b"k%03d" % number, b"2")
    leader.machine.flush()
    leader.machine.database.snapshot_to(str(tmp_path / "copy"))
    follower.machine.switch_to(follower.machine.database.open_snapshot(str(tmp_path / "copy")))()
    follower.turns()
    for sink in sinks:
        assert [revision for revision, _ in sink.keys] == list(range(295, 305))


@pytest.mark.parametrize("start", [0, 2])
def test_thousands_of_watchers_are_notified_over_several_iterations(replica, start):
    """With start=2, the watchers reconnect and have all missed the same event."""
    per_step = STEP_ITEMS
    if start:
        replica.put(b"k")
    watches = [start_watch(replica, b"k", start=start) for _ in range(4 * per_step)]
    if not start:
        replica.put(b"k")
    notified = 0
    while replica.step():
        before, notified = notified, sum(len(sink.batches) for sink, _ in watches)
        assert notified - before <= per_step
        assert sum(replica.machine.hub.synced(watcher) for _, watcher in watches) == notified
    assert all(sink.keys == [(2, b"k")] for sink, _ in watches)


def test_thousands_of_watchers_that_have_missed_nothing_go_live_over_several_turns(replica):
    replica.put(b"other")
    watches = [start_watch(replica, b"k", start=2) for _ in range(4_000)]
    live = 0
    while live < len(watches):
        replica.step()
        before, live = live, sum(replica.machine.hub.synced(watcher) for _, watcher in watches)
        assert live - before <= 500


@pytest.mark.parametrize("bounds", [(b"a", b""), (b"\0", b"\0")])
def test_a_compaction_during_a_catch_up_cancels_the_watcher_or_loses_no_event(tmp_path, bounds):
    """The compaction stops short of the watcher, reaches it exactly, or overtakes it."""
    outcomes = set()
    for back in range(12):
        run = Run(tmp_path / str(back))
        machine = run.replica.machine
        machine.scheduler.budget.items = machine.scheduler.budget.bulk_items = 2
        run.burst([b"b", b"c", *[b"a"] * 12])
        run.watch(bounds, -11, False, (False, False))
        sink = run.watches[0].sink
        while not sink.received:
            assert run.replica.step()
        run.compact(back)
        machine.flush()
        while machine.compactor.is_due:  # The versions are gone before the watcher's next step.
            machine.compactor.step(machine.applied_index)
            machine.flush()
        run.replica.turns()
        run.check(complete=True)
        outcomes.add("complete" if sink.compacted_at is None else "canceled")
        machine.abandon()
    assert outcomes == {"complete", "canceled"}
