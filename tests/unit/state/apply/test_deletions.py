"""Tests the preparation of large deletions, in which a member collects the keys before the command is applied.

A deletion has the same effect however far its preparation has progressed. A prepared deletion takes one step.
"""

from random import Random

import pytest

from kvstore.member.commands import Kind, authors_command
from kvstore.member.state.apply import deletions
from kvstore.member.state.apply.deletions import Selection, selected_by
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.quota_pb2 import QuotaSetRequest
from tests.simulation.checkers.replica_state import database_state, memory_state
from tests.support.depth import scaled
from tests.support.fixtures.change_log import ANN
from tests.unit.state.harness import RecordingSink, Replica, delete, get, nested, put, tiny

RANGES = [(b"a", b"b"), (b"b", b"c"), (b"a05", b"b05"), (b"b", b"\0"), (b"\0", b"\0")]
WATCHED = [*RANGES, (b"a03", b""), (b"z", b"")]
LEASES = (1, 2, -3)
SELECTIONS = [
    *(selected_by(pb.DeleteRangeRequest(key=key, range_end=end)) for key, end in RANGES),
    *(Selection(lease=lease) for lease in LEASES),
]
K_RANGE = Selection(b"k", b"l")


def any_command(random):
    def any_put():
        key = b"%c%02d" % (random.choice(b"abc"), random.randrange(12)) + b"." * random.choice((0, 0, 0, 600))
        return put(key, b"v" * random.randrange(9), lease=random.choice((0, 0, *LEASES)))

    def any_delete():
        return delete(*random.choice(RANGES), prev_kv=random.random() < 0.5)

    kind = random.random()
    if kind < 0.75:
        return Kind.PUT, any_put().request_put
    if kind < 0.79:
        return Kind.DELETE_RANGE, pb.DeleteRangeRequest(key=any_put().request_put.key)
    if kind < 0.81:
        return Kind.DELETE_RANGE, any_delete().request_delete_range
    if kind < 0.83:
        first, second = (delete(*bounds, prev_kv=True) for bounds in random.sample(RANGES[:3], 2))
        steps = [put(b"c00"), first, get(b"a", b"d"), put(b"c01"), nested(second), put(b"z")]
        return Kind.TXN, pb.TxnRequest(success=steps)
    if kind < 0.86:
        return Kind.LEASE_REVOKE, pb.LeaseRevokeRequest(ID=random.choice(LEASES))
    if kind < 0.98:
        return Kind.LEASE_GRANT, pb.LeaseGrantRequest(ID=random.choice(LEASES), TTL=60)
    return Kind.QUOTA_SET, QuotaSetRequest(prefix=random.choice((b"a", b"a0", b"b03")), keys_max=20)


def run(folder, seed, between, budget=None):
    """Applies a random log, and returns everything observable. `between(replica)` is called before each entry."""
    replica, random, observations = Replica(str(folder), budget=budget, now=lambda: 0.0), Random(seed), []
    machine, sinks = replica.machine, []
    for number in range(200):
        between(replica)
        if number % 20 == 0:
            sinks.append(RecordingSink())
            machine.hub.watch(*random.choice(WATCHED), 0, prev_kv=random.random() < 0.5, sink=sinks[-1])
        commands = [any_command(random) for _ in range(random.choice((1, 1, 3)))]
        if random.random() < 0.03:
            commands = [(Kind.COMPACT, pb.CompactionRequest(revision=machine.revision))]
        authors = authors_command([ANN] * len(commands), number)
        outcomes = replica.apply(*commands, authors=authors, between=replica.step)
        past_revision = random.randint(max(1, machine.compact_revision), machine.revision)
        observations += [
            repr(outcomes),
            memory_state(machine),
            replica.range(*random.choice(RANGES), revision=past_revision),
            replica.range(*random.choice(RANGES), limit=1),
        ]
    for _ in range(3):  # a compaction continues after each commit
        replica.turns()
        machine.flush()
    for sink in sinks:
        revisions = [{event.kv.mod_revision for event in events} for _, events in sink.batches]
        assert sum(map(len, revisions)) == len(set().union(*revisions)), "a revision was split across batches"
    assert machine.keyspace.removable_revision == machine.revision, (
        "a revision is still protected from compaction"
    )
    return [
        *observations,
        [sink.received for sink in sinks],
        database_state(machine),
        machine.keyspace.key_count,
    ]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(scaled(25)))
def test_preparing_never_changes_the_result(tmp_path, seed):
    unprepared = run(tmp_path / "at-once", seed, Replica.step)
    random = Random(seed)
    budget = tiny(random.choice((1, 2, 3)), (1, 100, 1 << 20)[seed % 3])

    def between(replica):
        machine = replica.machine
        if random.random() < 0.3:
            machine.deletions.prepare(random.choice(SELECTIONS), 0.0)
        for _ in range(random.choice((0, 0, 1, 5, 30))):
            replica.step()
        if random.random() < 0.1:
            machine.flush()

    for actual, expected in zip(run(tmp_path / "prepared", seed, between, budget), unprepared, strict=True):
        assert actual == expected


@pytest.fixture
def replica(tmp_path):
    """A replica with 30 keys on lease 7, which take ten steps to delete."""
    replica = Replica(str(tmp_path), budget=tiny(3), now=lambda: replica.now)
    replica.now = 0.0
    replica.grant(7)
    for number in range(30):
        replica.put(b"k%02d" % number, b"v", lease=7)
    return replica


def count_yields(replica, kind, request):
    """Applies a command, and returns how often it yielded. Later writes wait during each yield."""
    yields = []
    replica.apply((kind, request), between=lambda: yields.append(1))
    return len(yields)


DELETE_K = Kind.DELETE_RANGE, pb.DeleteRangeRequest(key=b"k", range_end=b"l", prev_kv=True)


@pytest.mark.parametrize(
    ("selection", "command"),
    [
        (K_RANGE, DELETE_K),
        (K_RANGE, (Kind.TXN, pb.TxnRequest(success=[put(b"a"), delete(b"k", b"l")]))),
        (Selection(lease=7), (Kind.LEASE_REVOKE, pb.LeaseRevokeRequest(ID=7))),
    ],
)
def test_a_prepared_deletion_does_not_delay_other_writes(replica, selection, command):
    replica.machine.deletions.prepare(selection, 0.0)
    for number in range(40):
        replica.step()
        replica.put(b"k%02d" % (number * 7 % 50), lease=7)
    assert replica.machine.deletions.is_ready(selection)
    assert count_yields(replica, *command) <= (command[0] == Kind.TXN)
    assert replica.range(b"k", b"l").count == 0


def test_a_deletion_prepared_twice_is_applied_twice_without_yielding(replica):
    for _ in range(2):
        replica.machine.deletions.prepare(K_RANGE, 0.0)
    replica.turns()
    assert [count_yields(replica, *DELETE_K) > 0 for _ in range(3)] == [False, False, True]


def test_watchers_of_other_keys_do_not_wait_for_a_large_deletion(replica):
    hub, affected_sink, other_sink = replica.machine.hub, RecordingSink(), RecordingSink()
    watchers = hub.watch(b"k", b"m", 0, sink=affected_sink), hub.watch(b"l", b"", 0, sink=other_sink)
    deleted_at = replica.delete(b"k", b"l")
    replica.put(b"l")
    replica.step()
    assert (affected_sink.keys, other_sink.keys) == ([], [(deleted_at + 1, b"l")])
    assert [hub.synced(watcher) for watcher in watchers] == [False, True]
    replica.turns()
    assert [revision for revision, _ in affected_sink.keys] == [deleted_at] * 30 + [deleted_at + 1]


def test_a_watcher_is_synced_exactly_when_it_has_the_events_of_a_large_deletion(replica):
    hub, sink = replica.machine.hub, RecordingSink()
    watcher = hub.watch(b"k29", b"", 0, sink=sink)
    replica.delete(b"k", b"l")
    while not sink.keys:
        assert not hub.synced(watcher)
        assert replica.step() or sink.keys
    assert hub.synced(watcher)


def test_events_of_a_large_deletion_survive_a_snapshot(replica, tmp_path):
    machine, sink, path = replica.machine, RecordingSink(), str(tmp_path / "snapshot")
    machine.hub.watch(b"k29", b"", 0, sink=sink)
    deleted_at = replica.delete(b"k", b"l")
    replica.put(b"k29")
    replica.step()
    machine.flush()
    machine.database.snapshot_to(path)
    machine.switch_to(machine.database.open_snapshot(path))()
    replica.turns()
    assert sink.keys == [(deleted_at, b"k29"), (deleted_at + 1, b"k29")]


def test_a_prepared_deletion_that_is_never_proposed_is_dropped(replica):
    replica.machine.deletions.prepare(K_RANGE, 0.0)
    replica.turns()
    replica.now = deletions.KEPT_S + 1
    replica.turns()
    assert replica.machine.deletions.is_idle
    assert replica.machine.keyspace.on_write is None


def test_a_second_deletion_that_does_not_fit_into_memory_is_not_prepared(replica):
    deletions = replica.machine.deletions
    deletions._bytes_max = 2_000
    deletions.prepare(K_RANGE, 0.0)
    deletions.prepare(K_RANGE._replace(end=None), 0.0)
    replica.turns()
    assert list(deletions._preparations) == [K_RANGE] and deletions.is_ready(K_RANGE)
    assert replica.machine.deletions.is_ready(K_RANGE), "the proposer would wait forever"
