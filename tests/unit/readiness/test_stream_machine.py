"""The state machine of an announcement, run against a model of the store with generated sequences of events.

Invariants:
1. Until the announcer stops, at most one request is pending, and the machine knows whether one is.
2. A wanted instance is never withdrawn or revoked, whatever happens to the streams, and it keeps its lease ID.
3. The machine knows every key that is stored under its lease, so it can always remove the key.
4. Nothing is announced before the store has responded once, and only an instance that the stream holds is renewed.
5. An announcement takes the name from another announcer only if a takeover was decided after the last successful one.
6. When the failures end, the store has exactly the wanted instance after a few steps.
7. After stop(), the instance is withdrawn, or is left for a successor with the longer grace period.
"""

import random
from collections import deque
from dataclasses import replace

import pytest

from kvstore.catalog.instance import Instance, decode, encode
from kvstore.catalog.instance import State as InstanceState
from kvstore.client.errors import ConnectionLost, InstanceTaken, InvalidAuthToken, NoLeader, RequestTimeout
from kvstore.pb.readiness_pb2 import AnnounceResponse
from kvstore.services.readiness.stream_machine import MAX_PATIENCE, Conflict, State, StreamMachine
from kvstore.services.readiness.taken_names import FreeName, SharedName
from kvstore.services.readiness.terms import LINGERING

LEASE_ID, TTL_MS, GRACE_MS, LINGER_MS = 7, 2000, 500, 30_000
READY = Instance("web", "a", "10.0.0.1:80")
STARTING = replace(READY, state=InstanceState.STARTING)
CONTAINER = replace(READY, name="web-1")
WANTED = (None, READY, STARTING, replace(READY, weight=5), Instance("web", "b", "10.0.0.2:80"))
FAILURES = (ConnectionLost, RequestTimeout, NoLeader, InvalidAuthToken)


def new_machine(take_over=False):
    return StreamMachine(LEASE_ID, TTL_MS, GRACE_MS, encode, take_over=take_over)


class World:
    """A model of the code that drives the machine, of its stream and of the store. Each event method does nothing if
    its event is not possible.
    """

    def __init__(self, rng):
        self.rng = rng
        self.may_take_over = rng.random() < 0.2
        self.machine = new_machine(self.may_take_over)
        self.requests, self.responses = deque(), deque()
        self.announcement = None  # the announcement that the store has applied under the lease
        self.is_held = False  # whether the current stream has announced the instance
        self.has_rival = False  # whether another announcer holds the name
        self.has_responded = False
        self.is_stopping = False

    @property
    def stored_instance(self):
        return self.announcement and decode(self.announcement.key, self.announcement.value)

    def send(self, request):
        if request is None:
            return
        assert self.machine.state is not State.DISCONNECTED
        self.requests.append(request)
        if request.HasField("announce"):
            assert self.has_responded, "invariant 4"
            assert request.announce.lease_id == LEASE_ID, "invariant 2"
            assert request.announce.take_over == (self.may_take_over and not self.is_stopping), "invariant 5"
        elif request.HasField("withdraw") and self.is_held and not self.is_stopping:
            assert self.machine.wanted is None, "invariant 2"

    def check(self):
        pending = len(self.requests) + len(self.responses)
        assert pending == self.machine.awaits_response, "invariant 1"
        assert self.announcement is None or self.announcement.key == self.machine.stored_key, "invariant 3"
        assert 1 <= self.machine.patience <= MAX_PATIENCE

    def want(self):
        wanted, current = self.rng.choice(WANTED), self.machine.stored_key
        # The key contains the host's address, which changes only between two streams.
        if self.machine.state is State.DISCONNECTED or wanted is None or current in (None, wanted.key):
            self.send(self.machine.want(wanted))

    def connect(self):
        if self.machine.state is State.DISCONNECTED:
            self.send(self.machine.opened())
            if self.machine.state is State.REVOKING:
                wanted = self.machine.wanted
                assert wanted is None or wanted.key != self.machine.stored_key, "invariant 2"

    def revoke(self):
        if self.machine.state is State.REVOKING:
            self.announcement = None
            self.send(self.machine.revoked())

    def renew(self):
        self.send(self.machine.renewal_due())

    def repeat(self):
        self.send(self.machine.repeat())

    def serve(self):
        if not self.requests:
            return
        request = self.requests.popleft()
        if request.HasField("announce"):
            if self.has_rival and not request.announce.take_over:
                self.responses.append(InstanceTaken())
                return
            self.announcement, self.is_held, self.has_rival = request.announce, True, False
            kind = AnnounceResponse.ANNOUNCED
        elif request.HasField("keep_alive"):
            assert self.is_held, "invariant 4"
            self.is_held = self.announcement is not None
            kind = AnnounceResponse.RENEWED if self.is_held else AnnounceResponse.LOST
        else:
            self.announcement, self.is_held = None if self.is_held else self.announcement, False
            kind = AnnounceResponse.WITHDRAWN
        self.responses.append(AnnounceResponse(kind=kind, ttl_ms=TTL_MS))

    def deliver(self):
        if not self.responses:
            return
        response = self.responses.popleft()
        if isinstance(response, InstanceTaken):
            self.close(response)
            error = self.rng.choice((InstanceTaken, SharedName, FreeName))()
            self.may_take_over |= self.machine.name_taken(error) is Conflict.TAKE_OVER
        else:
            self.has_responded = True
            self.may_take_over &= response.kind != AnnounceResponse.ANNOUNCED
            self.send(self.machine.received(response))

    def fail(self):
        if self.machine.state is not State.DISCONNECTED:
            self.close(self.rng.choice(FAILURES)())

    def close(self, error):
        self.requests.clear()
        self.responses.clear()
        self.is_held = False
        self.machine.closed(error)

    def expire(self):
        self.announcement, self.has_rival = None, self.rng.random() < 0.3

    def run(self, step_count):
        progress = [self.connect, self.revoke, self.serve, self.deliver]
        events = [*progress * 4, self.want, self.want, self.renew, self.renew, self.fail, self.expire]
        events.append(self.repeat)
        for _ in range(step_count):
            self.rng.choice(events)()
            self.check()


@pytest.mark.parametrize("first_seed", range(0, 200, 50))
def test_store_converges_to_the_wanted_instance(first_seed):
    states = set()
    for seed in range(first_seed, first_seed + 50):
        world = World(random.Random(seed))
        for _ in range(200):
            world.run(1)
            states.add(world.machine.state)
        world.has_rival = False
        for _ in range(5):
            for event in (world.connect, world.revoke, world.renew, world.serve, world.deliver):
                event()
                world.check()
        assert world.stored_instance == world.machine.announced == world.machine.wanted, f"seed {seed}"
    assert states == set(State) - {State.LEAVING, State.LINGERING}


@pytest.mark.parametrize("linger_ms", [0, LINGER_MS])
def test_stop_withdraws_the_instance_or_leaves_it_for_a_successor(linger_ms):
    states = set()
    for seed in range(300):
        world = World(random.Random(seed))
        world.run(seed % 100)
        machine, wanted = world.machine, world.machine.wanted
        if world.has_rival or any(isinstance(response, InstanceTaken) for response in world.responses):
            continue
        state, world.is_stopping = machine.state, True
        world.send(machine.stop(linger_ms))
        is_on_stream = machine.awaits_response
        assert machine.want(READY) is None
        while machine.awaits_response:
            assert world.requests or world.responses, f"seed {seed}"
            world.serve()
            world.deliver()
        if not is_on_stream:
            assert world.announcement is None or machine.stored_key is not None, (
                "the driver revokes the lease"
            )
            continue
        states.add(state)
        if linger_ms and wanted is not None:
            assert not world.requests and not world.responses, f"seed {seed}"
            assert world.stored_instance == replace(wanted, answer=LINGERING), f"seed {seed}"
            assert (world.announcement.ttl_ms, world.announcement.grace_ms) == (LINGER_MS, LINGER_MS)
        else:
            assert world.announcement is machine.stored_key is machine.announced is None, f"seed {seed}"
    assert states == {State.ANNOUNCING, State.HELD, State.RENEWING, State.WITHDRAWING}


def test_announcement_is_repeated_once_after_the_pending_response():
    world = World(random.Random(0))
    world.machine.want(READY)
    for event in (world.connect, *(world.serve, world.deliver) * 2, world.renew, world.repeat, world.serve):
        event()
    world.deliver()
    assert [request.announce.stream_number for request in world.requests] == [1]
    world.serve()
    world.deliver()
    assert world.machine.state is State.HELD


def announce(machine, instance, ttl_ms=TTL_MS):
    machine.want(instance)
    machine.opened()
    machine.received(AnnounceResponse(kind=AnnounceResponse.WITHDRAWN))
    machine.received(AnnounceResponse(kind=AnnounceResponse.ANNOUNCED, ttl_ms=ttl_ms))
    assert machine.state is State.HELD


@pytest.mark.parametrize(
    ("wanted", "error", "expected"),
    [
        (READY, FreeName, Conflict.TAKE_OVER),
        (READY, SharedName, Conflict.SHARE),
        (READY, InstanceTaken, Conflict.REPORT),
        (STARTING, InstanceTaken, Conflict.WAIT),
        (None, InstanceTaken, Conflict.WAIT),
        (CONTAINER, SharedName, Conflict.TAKE_OVER),
        (replace(STARTING, name="web-1"), SharedName, Conflict.STAND_BY),
    ],
)
def test_name_conflict(wanted, error, expected):
    machine = new_machine()
    machine.want(wanted)
    assert machine.name_taken(error()) is expected


def test_announcer_that_has_lost_its_container_does_not_take_it_back():
    machine = new_machine()
    announce(machine, CONTAINER)
    machine.closed(InstanceTaken())
    assert machine.name_taken(SharedName()) is Conflict.STAND_BY


def test_timeouts_grow_only_while_responses_are_missing():
    machine, factors = new_machine(), []
    announce(machine, READY, ttl_ms=9000)
    assert machine.granted_ttl_ms == 9000
    for error in (ConnectionLost, RequestTimeout, NoLeader, ConnectionLost, RequestTimeout, RequestTimeout):
        machine.closed(error())
        machine.opened()
        factors.append(machine.patience)
    assert factors == [1, 2, 2, 4, 8, 8]  # the first stream was idle
    machine.received(AnnounceResponse(kind=AnnounceResponse.ANNOUNCED))
    assert (machine.patience, machine.granted_ttl_ms) == (1, TTL_MS)
