"""A watcher's delay and cost depend on what it watches, not on other watchers. These tests count steps, responses and
the records that are read, and never measure time."""

from random import Random

import pytest

from kvstore.member.state.encoding.records import key_of
from kvstore.member.state.watch.hub import WatchHub
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.shared.scheduler import STEP_BULK_ITEMS, STEP_BYTES, STEP_ITEMS
from tests.unit.state.harness import Replica, put


class CountedHistory:
    """Passes calls to a key space, and records the key of each version that is read."""

    changing = False

    def __init__(self, keyspace):
        self._keyspace = keyspace
        self.read_keys = []
        self.listed_count = 0

    def __getattr__(self, name):
        return getattr(self._keyspace, name)

    def history(self, revision, sub=0):
        return map(self._count, self._keyspace.history(revision, sub))

    def version(self, position):
        return self._count(self._keyspace.version(position))

    def newest_links(self, keys, count_max):
        links = self._keyspace.newest_links(keys, count_max)
        self.listed_count += count_max if links is None else len(links)
        return links

    def _count(self, record):
        self.read_keys.append(key_of(record))
        return record


class CountingSink:
    """Keeps its responses without decoding them, so that thousands of watchers are cheap."""

    def __init__(self):
        self.responses = []
        self.event_count = 0

    def ready(self, watcher, size):
        return True

    def events(self, watcher, revision, parts, count):
        self.responses.append(parts)
        self.event_count += count

    @property
    def revisions(self):
        encoded = b"".join(part for parts in self.responses for part in parts)
        return [event.kv.mod_revision for event in pb.WatchResponse.FromString(encoded).events]


class Store:
    """A replica with a separate hub, whose steps the test runs."""

    def __init__(self, directory, **options):
        self.replica = Replica(directory)
        self.put = self.replica.put
        keyspace = self.replica.machine.keyspace
        self.history = CountedHistory(keyspace)
        self.hub = WatchHub(self.history, listening=lambda on: None, wake=lambda: None, **options)
        keyspace.listener = self.hub.written

    def put_all(self, keys):
        return self.replica.txn(pb.TxnRequest(success=list(map(put, keys)))).header.revision

    def watch(self, key, start=0):
        """Watches a key, or a prefix if `key` ends with a slash."""
        sink = CountingSink()
        self.hub.watch(key, key[:-1] + b"0" if key.endswith(b"/") else b"", start, sink=sink)
        return sink

    def step(self):
        return self.hub.deliver() | self.hub.work_off_backlog()

    def run(self, until=lambda: False):
        """Returns the number of steps until there is no more work, or until the condition holds."""
        steps = 1
        while self.step() and not until():
            steps += 1
            assert steps < 10_000
        return steps


@pytest.fixture
def store(tmp_path):
    store = Store(tmp_path)
    yield store
    store.replica.machine.abandon()


def fill_large_range(store):
    """Writes more keys under large/ than a watcher reads through their links."""
    for first in range(0, 2 * STEP_ITEMS, 100):
        store.put_all([b"large/%d" % number for number in range(first, first + 100)])


# Live delivery


@pytest.mark.slow
@pytest.mark.parametrize("services, routers", [(1, 2_000), (100, 40)])
def test_an_unrelated_event_is_delivered_in_the_first_step_after_a_burst(store, services, routers):
    for number in range(services * routers):
        store.watch(b"service-%d/" % (number % services))
    waiter = store.watch(b"lock")
    for number in range(100):
        store.put_all([b"service-%d/%d" % (service, number) for service in range(services)])
        store.step()
    revision = store.put(b"lock")
    assert store.step(), "the burst is still being delivered"
    assert waiter.revisions == [revision]


def test_a_backlog_is_delivered_in_one_more_round(store):
    sinks = [store.watch(b"service/") for _ in range(8 * STEP_ITEMS)]
    revisions = []
    for number in range(100):
        revisions.append(store.put(b"service/%d" % number))
        store.step()
    assert store.hub.pending_count == sum(100 - sink.event_count for sink in sinks) > 0
    responses_before = [len(sink.responses) for sink in sinks]
    assert store.run() <= 8
    assert all(len(sink.responses) <= before + 1 for sink, before in zip(sinks, responses_before))
    assert all(sink.event_count == 100 for sink in sinks)
    assert all(sink.revisions == revisions for sink in sinks[::50])


def test_a_backlog_is_split_into_responses_that_clients_accept(store):
    sinks = [store.watch(b"k") for _ in range(3)]
    revisions = [store.put(b"k", bytes(100_000)) for _ in range(50)]
    store.run()
    for sink in sinks:
        sizes = [sum(map(len, parts)) for parts in sink.responses]
        assert min(sizes[:-1]) >= STEP_BYTES and max(sizes) < STEP_BYTES + 101_000
        assert sink.revisions == revisions
    assert not store.history.read_keys


def test_watchers_fall_behind_instead_of_growing_a_backlog_without_limit(tmp_path):
    store = Store(tmp_path, revision_bytes_max=1 << 20)
    sinks, revisions = [store.watch(b"k") for _ in range(10)], []
    for _ in range(200):  # A step delivers to one watcher, so the writes are twice as fast as the deliveries.
        revisions.append(store.put(b"k", bytes(STEP_BYTES // 4)))
        store.hub.deliver()
        assert store.hub.pending_count < 40 * len(sinks)
    assert store.hub.behind_count == len(sinks)
    store.run()
    assert all(sink.revisions == revisions for sink in sinks) and not store.hub.behind_count
    store.replica.machine.abandon()


# Catching up


@pytest.mark.parametrize("is_flushed", [False, True], ids=["write buffer", "database"])
@pytest.mark.parametrize("watched", [b"host/7/a", b"host/7/"])
def test_a_small_range_reads_only_its_own_history(store, watched, is_flushed):
    """Both keys have enough versions for several anchors, and one is deleted and created again."""
    revisions = []
    for number in range(400):
        store.put_all([b"host/%d/a" % other for other in (6, 8, 70)])
        key = b"host/7/a" if number % 3 else b"host/7/b"
        revision = store.replica.delete(key) if number == 200 else store.put(key)
        if key.startswith(watched) and number >= 30:
            revisions.append(revision)
    if is_flushed:
        store.replica.machine.flush()
    sinks = [store.watch(watched, start) for start in revisions[:20]]
    store.run()
    assert [sink.revisions for sink in sinks] == [revisions[skipped:] for skipped in range(20)]
    assert all(key.startswith(watched) for key in store.history.read_keys)
    assert len(store.history.read_keys) <= 2.1 * len(revisions)


@pytest.mark.parametrize("hosts, unrelated", [(50, 10), (500, 10), (50, 100)])
def test_resuming_hosts_read_one_record_each(store, hosts, unrelated):
    keys, starts = [b"host/%d" % number for number in range(hosts)], []
    for key in keys:
        starts.append(store.put(key) + 1)
        store.put_all([b"other/%d" % number for number in range(unrelated)])
    revisions = [store.put(key) for key in keys]
    sinks = [store.watch(key, start) for key, start in zip(keys, starts)]
    assert store.run() <= 1 + hosts // 50
    assert [sink.revisions for sink in sinks] == [[revision] for revision in revisions]
    assert sorted(store.history.read_keys) == sorted(keys)


@pytest.mark.slow
@pytest.mark.parametrize("watchers", [50, 500])
@pytest.mark.parametrize("arrivals_per_step", [1_000, 25])
def test_large_ranges_share_passes_over_the_history(store, watchers, arrivals_per_step):
    fill_large_range(store)
    revisions = [
        store.put_all([b"large/0", *(b"other/%d" % number for number in range(19))]) for _ in range(500)
    ]
    starts, sinks = Random(0).choices(revisions, k=watchers), []
    for number, start in enumerate(starts, 1):
        sinks.append(store.watch(b"large/", start))
        if number % arrivals_per_step == 0:
            store.step()
    store.run()
    assert [sink.event_count for sink in sinks] == [revisions[-1] + 1 - start for start in starts]
    # Watchers that arrive after a pass has gone by their revision share one more pass.
    passes = len(store.history.read_keys) / (20 * len(revisions))
    assert passes < (1.2 if arrivals_per_step > watchers else 3)
    assert store.history.listed_count <= STEP_ITEMS * (
        2 + 2 * watchers // arrivals_per_step + watchers // 100
    )


@pytest.mark.slow
@pytest.mark.parametrize("far_behind", [b"large/", b"large/0"])
@pytest.mark.parametrize("slightly_behind", [b"large/", b"large/0", b"lock"])
def test_a_short_lag_does_not_wait_for_long_lags(store, far_behind, slightly_behind):
    fill_large_range(store)
    revisions = [store.put(b"large/0") for _ in range(2 * STEP_BULK_ITEMS)]
    for start in revisions[::10]:
        store.watch(far_behind, start)
    store.run(until=lambda: store.history.read_keys)
    for _ in range(2):
        store.step()
    revision = store.put_all([b"large/0", b"lock"])
    sink = store.watch(slightly_behind, revision)
    assert store.step(), "the others are still catching up"
    assert sink.revisions == [revision]


@pytest.mark.parametrize("watched", [b"large/", b"large/0"])
def test_thousands_of_watchers_go_live_while_the_writes_continue(store, watched):
    fill_large_range(store)
    revisions = [store.put(b"large/0") for _ in range(10)]
    sinks = [store.watch(watched, revisions[0]) for _ in range(8 * STEP_ITEMS)]
    while store.hub.behind_count:
        assert len(revisions) < 40
        revisions.append(store.put(b"large/0"))
        store.step()
    store.run()
    assert all(sink.event_count == len(revisions) for sink in sinks)
    assert all(sink.revisions == revisions for sink in sinks[::50])


def test_a_range_that_grows_while_it_is_read_continues_with_a_pass_over_all_keys(store):
    revisions = [store.put(b"large/first") for _ in range(2 * STEP_ITEMS)]
    sink = store.watch(b"large/", revisions[0])
    store.run(until=lambda: store.history.read_keys)
    fill_large_range(store)
    store.run()
    later_revisions = range(revisions[-1] + 1, store.history.revision + 1)
    assert sink.revisions == revisions + [revision for revision in later_revisions for _ in range(100)]
    assert not store.hub.behind_count


# Catching up, for generated shapes of ranges

KEY_COUNT = 3_000
RANGE_SHAPES = {  # the number of ranges, the bounds of their sizes, and the number of keys at which they may start
    "large": (20, (260, 400), KEY_COUNT),
    "medium": (60, (50, 240), KEY_COUNT),
    "small": (400, (2, 20), KEY_COUNT),
    "overlapping": (300, (8, 16), 40),
    "mixed": (100, (1, 280), KEY_COUNT),
}


def numbered(number):
    return b"key/%05d" % number


@pytest.fixture(scope="module")
def long_history(tmp_path_factory):
    """Yields a key space, and the revision and the key number of each of its last 4,000 changes."""
    store, random, changes = Store(tmp_path_factory.mktemp("history")), Random(0), []
    for first in range(0, KEY_COUNT, 100):
        store.put_all(map(numbered, range(first, first + 100)))
    for _ in range(1_000):
        numbers = random.sample(range(KEY_COUNT), 4)
        revision = store.put_all(map(numbered, numbers))
        changes += [(revision, number) for number in numbers]
    yield store.replica.machine.keyspace, changes
    store.replica.machine.abandon()


class Resumption:
    """A new hub on a long history, which checks that its steps are bounded and that all events arrive."""

    def __init__(self, long_history):
        keyspace, self._changes = long_history
        self.history = CountedHistory(keyspace)
        self._hub = WatchHub(
            self.history, listening=lambda on: None, wake=lambda: None, budget=keyspace.budget
        )
        self._expected = {}

    @property
    def work(self):
        """The records that were read and the keys that were listed, in budget items."""
        return len(self.history.read_keys) + self.history.listed_count // 4

    def watch(self, first, size, lag):
        sink, start, end = CountingSink(), self.history.revision + 1 - lag, first + size
        self._hub.watch(numbered(first), numbered(end) if size > 1 else b"", start, sink=sink)
        self._expected[sink] = [revision for revision, key in self._changes[-4 * lag :] if first <= key < end]
        return sink

    def step(self):
        work_before = self.work
        has_more = self._hub.deliver() | self._hub.work_off_backlog()
        assert self.work - work_before < 4 * STEP_ITEMS
        return has_more

    def finish(self):
        assert any(not self.step() for _ in range(10_000))
        assert all(sink.revisions == revisions for sink, revisions in self._expected.items())
        assert not self._hub.behind_count


@pytest.mark.slow
@pytest.mark.parametrize("shape", RANGE_SHAPES)
@pytest.mark.parametrize(
    "lags, arrivals_per_step",
    [((1_000, 1_000), 400), ((1_000, 1_000), 10), ((1, 1_000), 400), ((260, 1_000), 10), ((100, 100), 400)],
    ids=["together", "trickling", "scattered", "scattered and trickling", "short history"],
)
def test_ranges_of_any_shape_cost_about_one_scan(long_history, shape, lags, arrivals_per_step):
    resumption, random = Resumption(long_history), Random(f"{shape} {lags} {arrivals_per_step}")
    range_count, sizes, start_count = RANGE_SHAPES[shape]
    ranges = [(random.randrange(start_count), random.randint(*sizes)) for _ in range(range_count)]
    for number in range(1, 401):
        resumption.watch(*random.choice(ranges), random.randint(*lags))
        if number % arrivals_per_step == 0:
            resumption.step()
    resumption.finish()
    scan, spent_on_links = 4 * lags[1], 4 * STEP_ITEMS + 4 * range_count
    assert resumption.work <= 1.2 * scan + spent_on_links


@pytest.mark.parametrize("size", [1, 2])
def test_many_quiet_ranges_need_no_scan(long_history, size):
    resumption = Resumption(long_history)
    for first in range(0, KEY_COUNT, 10):
        resumption.watch(first, size, 1_000)
    resumption.finish()
    assert all(int(key[-1:]) < size for key in resumption.history.read_keys)


@pytest.mark.parametrize("lag, arrivals_per_step, steps_max", [(300, 1, 80), (5, STEP_ITEMS + 50, 5)])
def test_continuous_arrivals_do_not_postpone_a_scan(long_history, lag, arrivals_per_step, steps_max):
    resumption = Resumption(long_history)
    first_sink = resumption.watch(0, 1_000, lag)
    for _ in range(steps_max):
        for _ in range(arrivals_per_step):
            resumption.watch(0, 1_000, lag)
        resumption.step()
    assert first_sink.event_count
    resumption.finish()
