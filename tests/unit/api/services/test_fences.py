"""A delayed announcement never overrides a later state or a withdrawal, wherever it was delayed."""

from random import Random

import pytest

from kvstore import errors
from kvstore.catalog.instance import Instance, decode, encode
from kvstore.client.errors import ConnectionLost, PermissionDenied
from kvstore.member.commands import NOTHING, Kind, decode_commands
from kvstore.member.replication.proposals import Outbox
from kvstore.member.state import fences, sessions
from kvstore.member.state.mvcc.ranges import value_of
from kvstore.pb.internal_pb2 import Announce, AnnounceEnd, MemberRecord
from kvstore.pb.readiness_pb2 import Announcement, AnnounceRequest, AnnounceResponse, FenceRequest, Withdraw
from kvstore.services.readiness.stream_machine import State, StreamMachine
from kvstore.shared.author import NOBODY

ANNOUNCE, FENCE = "/kvstore.v1.Readiness/Announce", "/kvstore.v1.Readiness/Fence"
LEASE = 9
KEY = Instance("web", "a", "10.0.0.1:80").key


def session(stream_number):
    return sessions.new_session("10.0.0.1", stream_number, 0)


def announcement(stream_number, lease_id=LEASE, key=KEY):
    return Announce(lease_id=lease_id, ttl_ms=2000, session=session(stream_number), key=key, value=b"v")


class Encoded(bytes):
    """A payload in the form that Replica.apply() takes."""

    def SerializeToString(self):
        return bytes(self)


class World:
    """A real announcer's state machine, the real service and the real state, with a log that the test controls."""

    def __init__(self, api):
        self.api, self.machine = api, StreamMachine(LEASE, 2000, 500, encode, take_over=False)
        self.delayed = []  # functions that deliver what was delayed

    def take_batch(self):
        """Returns a function that applies the commands that have been proposed so far."""
        commands, callbacks = self.api.proposed[:], self.api.waiting[:]
        self.api.proposed.clear()
        self.api.waiting.clear()

        def apply():
            if commands:
                outcomes = self.api.replica.apply(*((kind, Encoded(payload)) for kind, payload in commands))
                for done, outcome in zip(callbacks, outcomes, strict=True):
                    done(outcome)

        return apply

    def deliver(self, path, request):
        call = self.api.begin({}, path, request)
        self.take_batch()()
        return call

    def connect(self):
        """Opens a stream. Returns its first announcement, if the announcer wants one."""
        request = self.machine.opened()
        if self.machine.state is State.REVOKING:
            if fence := self.machine.fence():
                self.deliver(FENCE, fence)
            if self.api.replica.machine.lessor.exists(LEASE):
                self.api.replica.revoke(LEASE)
            request = self.machine.revoked()
        if self.machine.state is State.PROBING:
            request = self.machine.received(AnnounceResponse(kind=AnnounceResponse.WITHDRAWN))
        return request

    def stored(self):
        record = self.api.replica.machine.keyspace.current(KEY)
        return decode(KEY, value_of(record)) if record is not None and record.version else None


@pytest.mark.parametrize("seed", range(20))
def test_only_the_latest_confirmed_state_is_stored(api, seed):
    random, world = Random(seed), World(api)
    for weight in range(40):
        wanted = Instance("web", "a", "10.0.0.1:80", weight=weight) if random.random() < 0.7 else None
        world.machine.want(wanted)
        request = world.connect()
        if request is not None and random.random() < 0.5:
            if random.random() < 0.5:  # on its way to the member
                world.delayed.append(lambda request=request: world.deliver(ANNOUNCE, request))
            else:  # on its way to the leader
                api.begin({}, ANNOUNCE, request)
                world.delayed.append(world.take_batch())
        else:
            if request is not None:
                world.machine.received(AnnounceResponse.FromString(world.deliver(ANNOUNCE, request).sent[-1]))
            assert world.stored() == wanted
            while world.delayed and random.random() < 0.6:
                world.delayed.pop(random.randrange(len(world.delayed)))()
                assert world.stored() == wanted
        world.machine.closed(ConnectionLost())


def test_an_answered_or_rejected_announcement_needs_no_fence(api):
    """The cluster can then still be downgraded in place."""
    world = World(api)
    world.machine.want(Instance("web", "a", "10.0.0.1:80"))
    world.connect()
    world.machine.closed(PermissionDenied())
    for _ in range(3):
        world.machine.received(AnnounceResponse.FromString(world.deliver(ANNOUNCE, world.connect()).sent[-1]))
        world.machine.closed(ConnectionLost())
    assert world.machine.fence() is None and api.replica.machine.feature_version < 8


def test_no_fence_is_proposed_while_a_member_is_older(api):
    api.replica.machine.cluster.members[2] = MemberRecord(data_id=1, level=7)
    assert api.begin({}, FENCE, FenceRequest(key=KEY, lease_id=LEASE, stream_number=2)).sent
    request = Announcement(key=KEY, value=b"v", lease_id=LEASE, stream_number=2, fence=True)
    api.begin({}, ANNOUNCE, AnnounceRequest(announce=request))
    assert [kind for kind, _ in api.proposed] == [Kind.ANNOUNCE]


def test_an_announcement_that_its_withdrawal_has_overtaken_is_dropped(api):
    api.begin({}, ANNOUNCE, AnnounceRequest(announce=Announcement(key=KEY, value=b"v", lease_id=LEASE)))
    api.handler.message(AnnounceRequest(withdraw=Withdraw()).SerializeToString())
    outbox = Outbox(origin=1, incarnation=1, first_sequence=1, timeout_s=5.0, wall_s=lambda: 0.0)
    for command, done in zip(api.proposed, api.waiting, strict=True):
        outbox.add(*command, done, NOBODY)
        outbox.take_batches(0.0)
    withdrawal, (overtaken,) = outbox.applied(2)
    withdrawal.waiters[0]((1, b""))
    outbox.drop_abandoned(overtaken)
    assert decode_commands(overtaken.data)[0] == NOTHING


def test_a_delayed_change_of_the_ttl_does_nothing(api):
    replica, change = api.replica, Announce(lease_id=LEASE, ttl_ms=9000, session=session(1))
    replica.do(Kind.ANNOUNCE, announcement(2))
    replica.do(Kind.ANNOUNCE_TTL, change)
    assert (replica.machine.lessor.get(LEASE).session, replica.machine.lessor.get(LEASE).ttl_ms) == (
        session(2),
        2000,
    )
    replica.do(Kind.ANNOUNCE_END, AnnounceEnd(lease_id=LEASE, session=session(2)))
    replica.do(Kind.ANNOUNCE_TTL, change)
    assert not replica.machine.lessor.exists(LEASE)


def test_fences_survive_a_restart_and_bind_only_their_instance(api):
    replica = api.replica
    replica.do(Kind.ANNOUNCE_FENCE, FenceRequest(key=KEY, lease_id=LEASE, stream_number=3))
    replica.do(Kind.ANNOUNCE_FENCE, FenceRequest(key=KEY, lease_id=LEASE, stream_number=2))
    replica.reopen(crash=False)
    assert replica.machine.feature_version == 8
    with pytest.raises(errors.OutdatedAnnouncement):
        replica.do(Kind.ANNOUNCE, announcement(2))
    replica.do(Kind.ANNOUNCE, announcement(3))
    replica.do(Kind.ANNOUNCE, announcement(1, lease_id=10, key=b"other"))


@pytest.mark.slow
def test_the_oldest_fence_is_dropped_also_after_a_restart(api):
    replica = api.replica

    def add(lease_ids):
        requests = [FenceRequest(key=KEY, lease_id=lease_id, stream_number=2) for lease_id in lease_ids]
        replica.apply(*((Kind.ANNOUNCE_FENCE, request) for request in requests))

    add([*range(fences.FENCES_MAX), 0])
    replica.reopen(crash=False)
    add([-1])
    for _ in range(2):
        assert [replica.machine.fences.rejects(each, KEY, session(1)) for each in (-1, 0, 1, 2)] == [
            *(True, True, False, True)
        ]
        replica.reopen(crash=False)
