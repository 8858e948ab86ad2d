"""Requests share one memory limit, whether they wait for data, a token, the join gate or an election."""

from random import Random
from types import SimpleNamespace

import pytest

from kvstore import errors
from kvstore.member.api.require_leader import RequireLeaderInterceptor
from kvstore.member.replication.waiting_memory import WaitingMemory
from kvstore.rpc import StreamMethod, UnaryMethod
from kvstore.shared.memory_budget import MIB, MemoryBudget
from raft.messages import Heartbeat
from tests.support.fakes import FakeCall
from tests.unit.api.harness import ApiHarness, Echo

GRANT, WATCH = "/etcdserverpb.Lease/LeaseGrant", "/etcdserverpb.Watch/Watch"
GO = {"user-agent": "grpc-go/1.81.1", "client-api-version": "3.7"}
LIMIT_BYTES = MemoryBudget(64 * MIB).pending_writes
"""The limit of a member with the least memory that the manual recommends."""
ERRORS = {
    "data": errors.TooManyRequests,
    "token": errors.TooManyRequests,
    "join": errors.TryAnotherMember,
    "election": errors.NoLeader,
}
FOR_EACH_WAIT = pytest.mark.parametrize("reason", ERRORS)


@pytest.fixture
def api(tmp_path):
    """Returns a harness with authentication enabled."""
    return ApiHarness(str(tmp_path), Random(1))


class Member:
    """A member at which requests wait for the given reason, until end_wait() is called."""

    def __init__(self, api, reason):
        self.api, self.driver = api, api.context.driver
        self.memory = self.driver.waiting_memory
        self.memory.free_bytes = LIMIT_BYTES
        self.metadata = api.metadata("root")
        interceptor = RequireLeaderInterceptor(api.context, SimpleNamespace(is_behind=False))
        services = {GRANT: UnaryMethod(lambda call, data: call.reply(data)), WATCH: StreamMethod(Echo)}
        self.methods = api.guard.wrap(interceptor.wrap(services))
        api.answers_reads = False
        if reason == "data":
            self.driver.member_id = 2  # This member has never applied a write of its own.
            api.guard.hold_until_data_arrives(api.context.now, 1.0)
        elif reason == "token":
            self.metadata = {"token": f"root.{api.context.machine.applied_index + 1}"}
        elif reason == "join":
            self.metadata |= GO
            api.guard.divert_until_joined(api.context.now, api.context.call_later)
        else:
            self.metadata |= {"hasleader": "true"}
            self.driver.election_wait._is_connected = lambda member_id: True
            self.follow(2)
            self.driver.report_process_ended(2)

    def follow(self, leader_id):
        self.driver.node.step(Heartbeat(leader_id, 1, self.driver.node.term + 1, 0, 0))
        self.driver.tick()

    def end_wait(self):
        self.api.token("root")
        self.follow(3)
        while self.api.reads:
            self.api.reads.pop(0)(None)
        self.api.run()

    def unary(self, data):
        self.methods[GRANT].handler(call := FakeCall(self.metadata), data)
        return call

    def stream(self, *messages):
        call = FakeCall(self.metadata)
        call.handler = self.methods[WATCH].opener(call)
        for message in messages:
            call.handler.message(message)
        return call


@FOR_EACH_WAIT
def test_a_reconnecting_client_may_send_thousands_of_messages_on_a_waiting_stream(api, reason):
    member, messages = Member(api, reason), [b"%0100d" % number for number in range(30_000)]
    call = member.stream(*messages)
    assert call.sent == []
    member.end_wait()
    assert (call.sent, call.ended, member.memory.free_bytes) == (messages, None, LIMIT_BYTES)


@FOR_EACH_WAIT
def test_streams_and_unary_requests_share_the_limit(api, reason):
    member, large = Member(api, reason), bytes(LIMIT_BYTES // 3)
    admitted = [member.unary(large), member.stream(large)]
    rejected = [member.unary(large), member.stream(large)]
    assert [call.ended for call in rejected] == [errors.status_of(ERRORS[reason]())] * 2
    member.end_wait()
    assert [len(call.sent) for call in admitted + rejected] == [1, 1, 0, 0]
    assert member.memory.free_bytes == LIMIT_BYTES


@FOR_EACH_WAIT
def test_empty_requests_and_messages_are_bounded(api, reason):
    member, status = Member(api, reason), errors.status_of(ERRORS[reason]())
    member.memory.free_bytes = 10_000
    assert member.stream(*[b""] * 200).ended == status
    assert [member.unary(b"") for _ in range(10)][-1].ended == status
    assert member.stream().ended == status


@FOR_EACH_WAIT
def test_a_cancelled_stream_releases_its_messages_immediately(api, reason):
    member, large = Member(api, reason), bytes(LIMIT_BYTES // 2)
    member.stream(large).handler.cancelled()
    assert member.stream(large).ended is None
    member.end_wait()
    assert member.memory.free_bytes == LIMIT_BYTES


@FOR_EACH_WAIT
def test_a_failed_wait_releases_its_memory(api, reason):
    member = Member(api, reason)
    calls = [member.unary(b"request"), member.stream(b"request")]
    member.driver.stop()
    while api.reads:
        api.reads.pop(0)(errors.Stopped())
    for _, expire in api.timers:
        expire()
    assert all(call.ended and not call.sent for call in calls)
    assert member.memory.free_bytes == LIMIT_BYTES


def test_a_callback_that_is_called_twice_releases_its_memory_once():
    memory, outcomes = WaitingMemory(LIMIT_BYTES), []
    done = memory.admit(100, outcomes.append)
    done(None)
    done(errors.Internal())
    assert (len(outcomes), memory.free_bytes) == (2, LIMIT_BYTES)
