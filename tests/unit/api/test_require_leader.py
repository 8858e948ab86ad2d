"""Requests that require a leader wait for an ordinary election, but not on a member that may be cut off."""

from types import SimpleNamespace

import pytest

from kvstore.member.api.require_leader import RequireLeaderInterceptor
from kvstore.member.replication.waiting_memory import REQUEST_OVERHEAD_BYTES
from kvstore.rpc import Status, StreamMethod, UnaryMethod
from raft.messages import Heartbeat, VoteRequest
from tests.support.fakes import FakeCall
from tests.unit.api.harness import Echo

RANGE, WATCH = "/etcdserverpb.KV/Range", "/etcdserverpb.Watch/Watch"
NO_LEADER = (Status.UNAVAILABLE, "etcdserver: no leader")
WAITING = [([], None)] * 2
SERVED = [([b"request"], (Status.OK, "")), ([b"request"], None)]
REJECTED = [([], NO_LEADER)] * 2


class Member:
    """Member 1 of three voters, which starts as the leader. Its election timeout is 1 s, or ten ticks."""

    def __init__(self, api):
        self.api, self.driver, self.node = api, api.context.driver, api.context.driver.node
        self.connected = {2, 3}
        self.driver.election_wait._is_connected = self.connected.__contains__
        self.interceptor = RequireLeaderInterceptor(api.context, SimpleNamespace(is_behind=False))
        services = {RANGE: UnaryMethod(lambda call, data: call.reply(data)), WATCH: StreamMethod(Echo)}
        self.methods = api.guard.wrap(self.interceptor.wrap(services))
        self.tick()

    def tick(self, count=1):
        for _ in range(count):
            self.api.now += 0.1
            self.driver.tick()
            self.interceptor.tick()
            self.api.run()

    def follow(self, leader_id, ticks=1):
        term = self.node.term + 1
        for _ in range(ticks):
            self.node.step(Heartbeat(leader_id, 1, term, 0, 0))
            self.tick()

    def leader_crashes(self):
        self.follow(2)
        self.connected.discard(2)
        self.driver.report_process_ended(2)

    def vote_is_requested(self):
        self.node.step(VoteRequest(3, 1, self.node.term + 1, 9, self.node.term, True))

    def request(self, hasleader="true"):
        """Starts a unary call and a stream, and returns both."""
        unary, stream = FakeCall({"hasleader": hasleader}), FakeCall({"hasleader": hasleader})
        self.methods[RANGE].handler(unary, b"request")
        stream.handler = self.methods[WATCH].opener(stream)
        stream.handler.message(b"request")
        return unary, stream


def outcomes(calls):
    return [(call.sent, call.ended) for call in calls]


@pytest.fixture
def member(api):
    return Member(api)


@pytest.mark.parametrize(
    "begin", [Member.leader_crashes, Member.vote_is_requested], ids=["crash", "transfer"]
)
def test_requests_wait_for_an_election(member, begin):
    begin(member)
    calls = member.request()
    member.tick(8)
    assert outcomes(calls) == WAITING
    assert outcomes(member.request(hasleader="false")) == SERVED
    member.follow(3)
    assert outcomes(calls) == SERVED


def test_failed_elections_do_not_extend_the_wait(member):
    member.leader_crashes()
    calls = member.request()
    for _ in range(11):
        member.vote_is_requested()
        member.tick()
    assert outcomes(calls) == outcomes(member.request()) == REJECTED
    member.follow(3)
    assert (outcomes(calls), outcomes(member.request())) == (REJECTED, SERVED)


@pytest.mark.parametrize("followed_ticks", [0, 1, 60], ids=["leader", "new follower", "steady follower"])
def test_a_member_that_hears_nothing_rejects_as_soon_as_it_has_no_leader(member, followed_ticks):
    member.follow(2, followed_ticks)
    while member.node.leader_id:
        member.tick()
    assert outcomes(member.request()) == REJECTED


def test_no_request_waits_without_connections_to_a_quorum(member):
    member.leader_crashes()
    calls = member.request()
    member.connected.clear()
    assert outcomes(member.request()) == REJECTED
    member.tick()
    assert outcomes(calls) == REJECTED


def test_a_member_that_stops_rejects_the_waiting_requests(member):
    member.leader_crashes()
    calls = member.request()
    member.driver.stop()
    assert outcomes(calls) == REJECTED


def test_a_cancelled_request_never_reaches_its_service(member):
    member.leader_crashes()
    unary, stream = member.request()
    unary.cancelled = True
    stream.handler.cancelled()
    member.follow(3)
    assert unary.sent == stream.sent == []


def test_a_stream_that_waited_keeps_its_order_and_still_requires_a_leader(member):
    member.leader_crashes()
    _, stream = member.request()
    messages = [b"%d" % number for number in range(5000)]
    for message in messages:
        stream.handler.message(message)
    member.follow(3)
    assert (stream.sent[1:], stream.ended) == (messages, None)
    member.tick(55)
    assert stream.ended == NO_LEADER


def test_waiting_requests_share_a_memory_limit_in_each_election(member):
    member.driver.waiting_memory.free_bytes = 5 * REQUEST_OVERHEAD_BYTES
    for _ in range(2):
        member.leader_crashes()
        calls, (_, stream) = member.request(), member.request()
        stream.handler.message(bytes(REQUEST_OVERHEAD_BYTES))
        assert stream.ended == NO_LEADER
        assert outcomes(member.request()) == REJECTED
        member.follow(3)
        assert outcomes(calls) == SERVED
