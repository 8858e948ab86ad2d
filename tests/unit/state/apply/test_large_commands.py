"""Commands that touch many keys run in steps, but are atomic for readers, for watchers and across a crash."""

import pytest

from kvstore import errors
from kvstore.member.commands import Kind
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.internal_pb2 import Announce, AnnounceEnd, LeaseExpire
from kvstore.pb.mvccpb_pb2 import Event
from kvstore.pb.quota_pb2 import QuotaSetRequest
from kvstore.shared.scheduler import Budget
from tests.support.fixtures.change_log import ANN, BOB, Log, durable_changes
from tests.unit.state.harness import (
    RecordingSink,
    Replica,
    delete,
    get,
    hash_kv,
    nested,
    open_machine,
    put,
    tiny,
)

ALL = (b"\0", b"\0")
DELETE_ALL = pb.DeleteRangeRequest(key=b"k", range_end=b"l", prev_kv=True)
TXN = pb.TxnRequest(
    compare=[pb.Compare(key=b"k", range_end=b"l", target=pb.Compare.VERSION, result=pb.Compare.GREATER)],
    success=[
        put(b"new"),
        get(*ALL),
        nested(delete(b"k", b"l", prev_kv=True)),
        get(*ALL, count_only=True),
    ],
)
LARGE_COMMANDS = {
    "range delete": [(Kind.DELETE_RANGE, DELETE_ALL)],
    "transaction": [(Kind.TXN, TXN)],
    "many operations": [(Kind.TXN, pb.TxnRequest(success=[put(b"m%d" % number) for number in range(9)]))],
    "lease": [(Kind.LEASE_REVOKE, pb.LeaseRevokeRequest(ID=7))],
    "quota": [
        (Kind.QUOTA_SET, QuotaSetRequest(prefix=b"k", keys_max=100)),
        (Kind.PUT, pb.PutRequest(key=b"k")),
    ],
}


@pytest.fixture
def make_replica(tmp_path):
    """Returns a factory for replicas with 20 keys, 13 of them flushed, and half of them on lease 7."""

    def make(name, items=3):
        replica = Replica(str(tmp_path / name), budget=tiny(items))
        replica.grant(7)
        for number in range(20):
            replica.put(b"k%02d" % number, b"%d" % number, lease=7 * (number % 2))
            if number == 12:
                replica.machine.flush()
        return replica

    return make


@pytest.mark.slow
@pytest.mark.parametrize("commands", LARGE_COMMANDS.values(), ids=LARGE_COMMANDS)
def test_a_large_command_is_invisible_until_it_is_complete(make_replica, commands):
    replica, unchanged, step_revisions = make_replica("in-pieces"), make_replica("before"), list[int]()
    machine, revision = replica.machine, replica.machine.revision
    early_sink, late_sink = RecordingSink(), RecordingSink()
    machine.hub.watch(*ALL, 0, sink=early_sink)

    def read_between_steps():
        if machine.revision > revision:
            return  # the next command of the entry
        if not step_revisions:
            machine.hub.watch(*ALL, 0, sink=late_sink)
        step_revisions.append(machine.revision)
        replica.step()
        assert machine.flushes.backlog_bytes == 0, (
            "the driver would wait for data that is flushed only after the command"
        )
        for read_revision in (0, revision):
            assert replica.range(*ALL, revision=read_revision) == unchanged.range(*ALL)
            assert replica.range(*ALL, revision=read_revision, limit=2) == unchanged.range(*ALL, limit=2)
            assert replica.range(*ALL, revision=read_revision, count_only=True).count == 20
            assert replica.range(b"k11", revision=read_revision) == unchanged.range(b"k11")
        with pytest.raises(errors.FutureRevision):
            replica.range(*ALL, revision=revision + 1)
        assert hash_kv(machine) == hash_kv(unchanged.machine)
        assert early_sink.received == late_sink.received == []

    outcomes = replica.apply(*commands, between=read_between_steps)
    assert len(step_revisions) > 2, "the command was not split into steps"
    machine.turn()
    replica.turns()
    assert early_sink.received == late_sink.received
    assert [revision for revision, _ in early_sink.batches] == sorted(
        {event.kv.mod_revision for event in early_sink.received}
    )

    unsplit, sink = make_replica("at-once", 1_000), RecordingSink()
    unsplit.machine.hub.watch(*ALL, 0, sink=sink)
    assert unsplit.apply(*commands) == outcomes
    unsplit.turns()
    assert unsplit.range(*ALL) == replica.range(*ALL)
    assert hash_kv(unsplit.machine) == hash_kv(machine)
    assert sink.received == early_sink.received


@pytest.mark.parametrize("commands", LARGE_COMMANDS.values(), ids=LARGE_COMMANDS)
def test_a_crash_within_a_large_command_leaves_nothing_of_it(make_replica, commands):
    replica, crashes = make_replica("crashing"), 0
    expected = make_replica("expected")
    expected.apply(*commands)

    def crash():
        nonlocal crashes
        if crashes < 3:
            crashes += 1
            replica.step()
            if crashes == 1:
                replica.machine.flush_and_close()
            else:
                replica.machine.abandon()
            replica.machine = open_machine(replica.directory, **replica.options)
            replica.log, log = replica.log[:-1], replica.log
            assert replica.machine.applied_index <= len(replica.log)
            replica.replay()
            assert replica.range(*ALL).count == 20
            replica.log = log

    replica.apply(*commands, between=crash)
    assert crashes == 3
    replica.reopen(crash=False)
    assert replica.range(*ALL) == expected.range(*ALL)
    assert hash_kv(replica.machine) == hash_kv(expected.machine)


@pytest.mark.parametrize(
    ("command", "left"),
    [
        ((Kind.ANNOUNCE_END, AnnounceEnd(lease_id=8, session=1)), 0),
        ((Kind.ANNOUNCE, Announce(lease_id=9, ttl_ms=1, session=2, key=b"i", take_over=True)), 1),
    ],
    ids=["ends", "is taken over"],
)
def test_the_keys_of_an_instance_are_deleted_in_steps(make_replica, command, left):
    replica, key_counts = make_replica("instance"), []
    replica.do(Kind.ANNOUNCE, Announce(lease_id=8, ttl_ms=1, session=1, key=b"i"))
    for number in range(9):
        replica.put(b"i%d" % number, lease=8)
    replica.apply(command, between=lambda: key_counts.append(replica.range(b"i", b"j").count))
    assert set(key_counts) == {10}
    assert replica.range(b"i", b"j").count == left


def test_quota_usage_freed_by_a_transaction_is_counted_in_steps(make_replica):
    replica, steps = make_replica("quota"), []
    replica.do(Kind.QUOTA_SET, QuotaSetRequest(prefix=b"k", keys_max=5))
    overlapping = [
        *(put(b"kk%d" % number) for number in range(16)),
        delete(b"k05", b"k15"),
        delete(b"k00", b"k10"),
        delete(b"k03"),
    ]
    (refusal,) = replica.apply(
        (Kind.TXN, pb.TxnRequest(success=overlapping)), between=lambda: steps.append(1)
    )
    assert len(steps) > 4
    assert refusal.text.endswith("20 in use, 1 more requested")


def test_an_entry_of_many_commands_is_applied_in_steps(make_replica):
    replica, revisions = make_replica("batch"), list[int]()
    first = replica.machine.revision
    puts = [(Kind.PUT, pb.PutRequest(key=b"p%d" % number)) for number in range(8)]
    rejected_command = (Kind.LEASE_REVOKE, pb.LeaseRevokeRequest(ID=404))
    outcomes = replica.apply(
        *puts, rejected_command, *puts, between=lambda: revisions.append(replica.machine.revision - first)
    )
    assert revisions == [3, 6, 8, 11, 14], "readers see only complete commands"
    assert isinstance(outcomes.pop(8), errors.LeaseNotFound)
    assert [revision for revision, _ in outcomes if isinstance(revision, int)] == list(
        range(first + 1, first + 17)
    )


def test_leases_that_expire_together_end_one_by_one(make_replica):
    replica, revisions = make_replica("leases"), list[int]()
    for lease_id in range(10, 20):
        replica.grant(lease_id)
        replica.put(b"l%d" % lease_id, lease=lease_id)
    first = replica.machine.revision
    expire = LeaseExpire(leader=1, term=1, IDs=range(10, 20))
    replica.apply(
        (Kind.LEASE_EXPIRE, expire), between=lambda: revisions.append(replica.machine.revision - first)
    )
    assert revisions == [2, 4, 6, 8, 10]
    assert replica.machine.revision == first + 10
    assert replica.range(b"l", b"m").count == 0


def test_a_revision_with_many_events_is_read_in_steps_and_delivered_whole(make_replica):
    replica = make_replica("history")
    deleted_at = replica.delete(b"k", b"l")
    replica.put(b"k1")
    sinks = [RecordingSink(), RecordingSink(), RecordingSink()]
    hub, turns = replica.machine.hub, 0
    first = hub.watch(*ALL, deleted_at, sink=sinks[0])
    while replica.step():
        turns += 1
        if turns == 2:
            # This watch starts while the first watcher's events are being read.
            hub.watch(*ALL, deleted_at, sink=sinks[1])
        if turns == 4:
            replica.put(b"k2")
    assert turns > 7
    hub.cancel(first)
    for sink in sinks[:2]:
        assert [event.type for event in sink.received] == [Event.DELETE] * 20 + [Event.PUT] * 2
        assert len(next(events for revision, events in sink.batches if revision >= deleted_at)) >= 20


def test_history_that_is_compacted_while_it_is_read(make_replica):
    replica, sink = make_replica("compacted"), RecordingSink()
    replica.machine.hub.watch(*ALL, 2, sink=sink)
    replica.step()
    replica.compact(15)
    replica.turns()
    assert sink.compacted_at == 15


def test_an_entry_that_fills_several_memtables_is_logged_whole(tmp_path):
    log = Log(str(tmp_path), budget=Budget(2, 1))
    keys = [b"k%02d" % number for number in range(17)]
    log.apply(*[(ANN, Kind.PUT, pb.PutRequest(key=key)) for key in keys])
    log.apply((BOB, Kind.DELETE_RANGE, pb.DeleteRangeRequest(key=b"k", range_end=b"l")))
    assert len(log.machine.storage.write_buffer.memtables) > 2
    assert durable_changes(log) == [
        *[(revision, key, "", "ann") for revision, key in enumerate(keys, 2)],
        *[(19, key, "-", "bob") for key in keys],
    ]
