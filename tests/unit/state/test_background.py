"""The state machine's jobs (long work that runs in steps) share the scheduler with clients, pause when they must,
and report their failures. A turn is one call of StateMachine.turn().
"""

import pytest

from kvstore.member.commands import Kind
from kvstore.member.state.apply.deletions import Selection
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.unit.state.harness import RecordingSink, Replica, put, tiny

VERSIONS = 30


@pytest.fixture
def replica(tmp_path):
    """A replica with a stored history that takes ten steps to read."""
    replica = Replica(tmp_path, budget=tiny(3))
    for number in range(VERSIONS):
        replica.put(b"k%02d" % (number % 20))
    replica.machine.flush()
    yield replica
    replica.machine.abandon()


def watch(replica, start):
    sink = RecordingSink()
    replica.machine.hub.watch(b"k", b"l", start, sink=sink)
    return sink


def run_jobs_only(replica):
    while replica.due:
        replica.due.popleft()()


def occupy_scheduler(replica, clients):
    """Starts an endless job for each client, and returns the list to which every step appends its client."""
    steps = []

    def job(client):
        while True:
            steps.append(client)
            yield

    for client in range(clients):
        replica.machine.scheduler.start(job(client), client=client, defer=True)
    return steps


def test_jobs_finish_without_further_turns(replica):
    machine, sink, selection = replica.machine, watch(replica, 2), Selection(b"k", b"l")
    machine.deletions.prepare(selection, 0.0)
    replica.compact(2)
    replica.step()
    assert len(sink.received) < VERSIONS and not machine.deletions.is_ready(selection)
    run_jobs_only(replica)
    assert len(sink.received) == VERSIONS and machine.deletions.is_ready(selection)
    assert machine.compactor.removed_revision == 2


def test_live_events_do_not_wait_for_jobs(replica):
    sink = watch(replica, 0)
    occupy_scheduler(replica, 10)
    replica.step()
    revision = replica.put(b"k")
    replica.machine.turn()
    assert sink.keys == [(revision, b"k")]


def test_catching_up_alternates_with_the_jobs_of_clients(replica):
    sink, steps = watch(replica, 2), occupy_scheduler(replica, 2)
    while len(sink.received) < VERSIONS:
        assert len(steps) < 10 * VERSIONS
        replica.step()
    assert min(steps.count(0), steps.count(1)) >= VERSIONS // 3 - 1


def test_catching_up_pauses_until_changed_permissions_are_checked(replica):
    sink = watch(replica, 2)
    replica.step()
    before = len(sink.received)
    replica.do(Kind.ROLE_ADD, pb.AuthRoleAddRequest(name="role"))
    replica.do(Kind.ROLE_DELETE, pb.AuthRoleDeleteRequest(role="role"))
    run_jobs_only(replica)
    assert len(sink.received) == before < VERSIONS
    replica.turns()
    assert len(sink.received) == VERSIONS


def test_catching_up_pauses_within_a_revision(replica):
    sink, received_counts = watch(replica, 2), set()
    replica.step()

    def between():
        if replica.machine.keyspace.changing:
            run_jobs_only(replica)
            received_counts.add(len(sink.received))

    replica.apply((Kind.TXN, pb.TxnRequest(success=[put(b"k%d" % n) for n in range(20)])), between=between)
    assert len(received_counts) == 1 and max(received_counts) < VERSIONS
    replica.turns()
    assert len(sink.received) == VERSIONS + 20


def test_jobs_end_when_the_database_is_closed(replica):
    sink = watch(replica, 2)
    replica.step()
    before = len(sink.received)
    replica.machine.flush_and_close()
    run_jobs_only(replica)
    assert len(sink.received) == before < VERSIONS


def test_the_next_turn_raises_the_exception_of_a_job(replica):
    sink, wakeups = watch(replica, 2), []
    replica.step()
    replica.machine.on_work.append(lambda: wakeups.append(1))
    sink.ready = lambda watcher, size: 1 / 0
    run_jobs_only(replica)
    assert wakeups
    sink.ready = lambda watcher, size: True
    with pytest.raises(ZeroDivisionError):
        replica.machine.turn()
