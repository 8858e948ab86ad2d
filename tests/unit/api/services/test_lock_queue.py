"""Tests the order in which locks and elections are granted, and counts the records that their callers read."""

from random import Random

import pytest

from kvstore.member.api.services.election import ElectionService
from kvstore.member.api.services.lock_queue import LockService
from kvstore.member.state.mvcc.keyspace import Keyspace
from kvstore.member.state.mvcc.read_view import ReadView
from kvstore.pb.v3electionpb_pb2 import CampaignRequest, LeaderRequest, LeaderResponse
from kvstore.pb.v3lockpb_pb2 import LockRequest
from tests.support.depth import scaled
from tests.support.fakes import FakeCall
from tests.unit.api.harness import ServiceHarness
from tests.unit.state.harness import Replica, tiny


def key(lease_id):
    return b"q/%x" % lease_id


class Member(ServiceHarness):
    """The lock and election services of one member, whose callers all use the name "q"."""

    def __init__(self, directory, budget=None):
        super().__init__(Replica(directory, budget=budget))
        self.locks = LockService(self.context, lambda: 0)
        self.elections = ElectionService(self.context, lambda: 0)

    def lock(self, lease_id):
        self.replica.grant(lease_id)
        call = FakeCall()
        self.locks.lock(call, LockRequest(name=b"q", lease=lease_id))
        return call

    def join_elsewhere(self, lease_id):
        """Joins the queue as an etcd client or a caller of another member does."""
        self.replica.grant(lease_id)
        self.replica.put(key(lease_id), lease=lease_id)

    def observe(self):
        call = FakeCall()
        stream = self.elections.methods()["/v3electionpb.Election/Observe"].opener(call)
        stream.message(LeaderRequest(name=b"q").SerializeToString())
        return call

    def leader(self):
        call = FakeCall()
        self.elections.leader(call, LeaderRequest(name=b"q"))
        self.settle()
        return leaders(call)

    def install_snapshot(self):
        machine, path = self.replica.machine, self.replica.directory + "/received"
        machine.flush()
        machine.database.snapshot_to(path)
        machine.switch_to(machine.database.open_snapshot(path))()

    def settle(self):
        while self.replica.step():
            pass


def leaders(call):
    return [LeaderResponse.FromString(message).kv.key for message in call.sent]


@pytest.fixture
def member(tmp_path):
    member = Member(tmp_path)
    yield member
    member.replica.machine.abandon()


@pytest.fixture
def reads(monkeypatch):
    """A list with the number of records of each range read and point lookup."""
    counts, page, get = [], ReadView.page, Keyspace.get

    def counted_page(*arguments, **options):
        result = page(*arguments, **options)
        counts.append(result.count)
        return result

    def counted_get(*arguments):
        counts.append(1)
        return get(*arguments)

    monkeypatch.setattr(ReadView, "page", counted_page)
    monkeypatch.setattr(Keyspace, "get", counted_get)
    return counts


@pytest.mark.deep
@pytest.mark.parametrize("count", [30, 300])
@pytest.mark.parametrize("local_every", [1, 3])
def test_a_waiter_reads_a_few_records_however_long_the_queue_is(member, reads, count, local_every):
    """Each client joins again after its turn, so the queue keeps its length."""
    calls = {}
    for number in range(1, 3 * count + 1):
        if number <= 2 * count:
            calls[number] = member.join_elsewhere(number) if number % local_every else member.lock(number)
        if number > count:
            holder = number - count
            assert calls[holder] is None or calls[holder].ended == (0, "")
            assert calls.get(holder + 1) is None or calls[holder + 1].ended is None
            member.replica.delete(key(holder))
        member.settle()
    assert sum(reads) <= 6 * len(calls)


@pytest.mark.parametrize("count", [10, 100])
def test_an_observer_reads_one_record_per_leader(member, reads, count):
    for number in range(1, count + 1):
        member.join_elsewhere(number)
    observers = [member.observe() for _ in range(count)]
    for number in range(1, 5):
        member.settle()
        member.replica.delete(key(number))
    member.settle()
    assert all(leaders(call) == [key(number) for number in range(1, 6)] for call in observers)
    assert sum(reads) <= 7 * count


def test_a_candidate_of_this_member_does_not_overtake_one_of_another_member(member):
    member.join_elsewhere(1)
    observer = member.observe()
    member.settle()
    member.join_elsewhere(2)
    member.replica.grant(3)
    candidate = FakeCall()
    member.elections.campaign(candidate, CampaignRequest(name=b"q", lease=3))
    member.settle()
    member.replica.delete(key(1))
    assert member.leader() == [key(2)]
    assert (leaders(observer), candidate.ended) == ([key(1), key(2)], None)


@pytest.mark.parametrize("is_leased_at_first", [False, True])
def test_an_old_key_that_gets_a_lease_goes_first(member, is_leased_at_first):
    member.replica.grant(1)
    member.replica.put(key(1), lease=int(is_leased_at_first))
    member.join_elsewhere(2)
    waiter, _ = member.lock(3), member.observe()
    member.settle()
    member.replica.put(key(1))
    assert member.leader() == [key(2)]
    member.replica.put(key(1), lease=1)
    assert member.leader() == [key(1)]
    member.replica.delete(key(2))
    member.settle()
    assert waiter.ended is None


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(scaled(20)))
def test_only_the_oldest_key_is_granted_whatever_happens_between_steps(tmp_path, seed):
    random, member = Random(seed), Member(tmp_path, tiny(2))
    replica, observer = member.replica, member.observe()
    queue, calls = [], {}  # the lease IDs in the order of their keys, and the pending Lock RPCs
    for lease_id in random.sample(range(1, 1000), 150):
        action = random.random()
        if action < 0.3:
            queue.append(lease_id)
            calls[lease_id] = member.lock(lease_id)
        elif action < 0.5:
            queue.append(lease_id)
            member.join_elsewhere(lease_id)
        elif action < 0.9 and queue:
            leaving = queue.pop(random.choice((0, random.randrange(len(queue)))))
            replica.delete(key(leaving))
            if calls.pop(leaving, None) is None and random.random() < 0.3:
                queue.append(leaving)
                replica.put(key(leaving), lease=leaving)
        elif action < 0.92:
            replica.delete(b"q/", b"q0")
            queue, calls = [], {}
        elif action < 0.96 and replica.machine.revision > replica.machine.compact_revision:
            replica.compact(replica.machine.revision)
        else:
            member.install_snapshot()
        for _ in range(random.randrange(3)):
            replica.step()
        if random.random() < 0.2:
            assert member.leader() == [key(first) for first in queue[:1]]
            if queue:
                assert leaders(observer)[-1] == key(queue[0])
                assert queue[0] not in calls or calls[queue[0]].ended == (0, "")
        assert all(call.ended is None for waiting, call in calls.items() if waiting != queue[0])
    replica.machine.abandon()
