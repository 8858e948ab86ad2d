"""The gRPC proxy shares renewals, but confirms none with a request that it sent before that renewal arrived."""

import asyncio
import itertools
from random import Random
from unittest.mock import Mock

import pytest

from kvstore.client.errors import NoLeader, PermissionDenied, Unreachable
from kvstore.pb.etcdserverpb_pb2 import LeaseKeepAliveResponse
from kvstore.relay import lease_renewals
from kvstore.relay.lease_renewals import SharedStream


class Cluster:
    """An upstream stream that responds on demand. A response's revision is the time at which its request was sent."""

    endpoint = None

    def __init__(self):
        self.clock = itertools.count(1)
        self.unanswered = []
        self._incoming = asyncio.Queue()

    async def open(self, client, method):
        return self

    def put(self, request):
        self.unanswered.append(LeaseKeepAliveResponse(ID=request.ID, header={"revision": next(self.clock)}))

    async def read(self, timeout_s):
        if isinstance(message := await self._incoming.get(), Exception):
            self.unanswered.clear()
            raise message
        return message

    async def respond(self):
        self._incoming.put_nowait(self.unanswered.pop(0))
        await settle()

    async def disconnect(self, error=None):
        self._incoming.put_nowait(error or Unreachable("connection reset"))
        await asyncio.sleep(0)


class Renewal:
    """A client's renewal, which records when each request that confirmed it was sent."""

    def __init__(self, cluster, shared, lease_id):
        self.arrived_at, self.confirmed_by, self.errors = next(cluster.clock), [], []
        shared.renew(lease_id, self)

    def answer(self, encoded):
        self.confirmed_by.append(LeaseKeepAliveResponse.FromString(encoded).header.revision)

    def fail(self, error):
        self.errors.append(error)


async def settle():
    for _ in range(5):
        await asyncio.sleep(0)


@pytest.fixture
def cluster(monkeypatch):
    cluster = Cluster()
    monkeypatch.setattr(lease_renewals, "open_stream", cluster.open)
    monkeypatch.setattr(lease_renewals, "BACKOFF_S", (0, 0))
    monkeypatch.setattr(lease_renewals, "ResponseTimer", Mock())
    return cluster


@pytest.fixture
async def shared(cluster):
    shared = SharedStream(Mock(), Mock())
    await settle()
    yield shared
    await shared.close()


async def test_renewals_that_arrive_during_a_request_share_the_next_one(cluster, shared):
    renewals = [Renewal(cluster, shared, lease_id=5) for _ in range(4)]
    await cluster.respond()
    assert [len(renewal.confirmed_by) for renewal in renewals] == [1, 0, 0, 0]
    await cluster.respond()
    assert [len(renewal.confirmed_by) for renewal in renewals] == [1, 1, 1, 1]
    assert not cluster.unanswered


async def test_a_final_error_fails_the_renewal_in_flight_and_the_one_that_waits(cluster, shared):
    renewals, error = [Renewal(cluster, shared, lease_id=5) for _ in range(2)], PermissionDenied("denied")
    await cluster.disconnect(error)
    await settle()
    assert not cluster.unanswered
    later = Renewal(cluster, shared, lease_id=5)
    await cluster.respond()
    assert [(renewal.errors, renewal.confirmed_by) for renewal in renewals] == [([error], [])] * 2
    assert later.confirmed_by and not later.errors


@pytest.mark.parametrize("cause", [NoLeader, Unreachable])
async def test_an_outage_ends_only_the_streams_that_require_a_leader(cluster, shared, monkeypatch, cause):
    monkeypatch.setattr(lease_renewals, "NO_LEADER_AFTER_S", -1)
    strict, patient = (Renewal(cluster, shared, lease_id=5) for _ in range(2))
    strict.requires_leader, patient.requires_leader = True, False
    shared.clients |= {strict, patient}
    for expected in ([], [cause]):
        await cluster.disconnect(cause("outage"))
        await settle()
        assert list(map(type, strict.errors)) == expected
    await cluster.respond()
    assert patient.confirmed_by and not patient.errors


@pytest.mark.parametrize("seed", range(20))
async def test_each_renewal_is_confirmed_once_and_by_a_later_request(cluster, shared, seed):
    random, renewals = Random(seed), []
    for _ in range(100):
        roll = random.random()
        if roll < 0.5:
            renewals.append(Renewal(cluster, shared, lease_id=random.randint(1, 3)))
        elif roll < 0.6:
            await cluster.disconnect()
        elif cluster.unanswered:
            await cluster.respond()
        else:
            await settle()
        in_flight = [response.ID for response in cluster.unanswered]
        assert len(in_flight) == len(set(in_flight))
    await settle()
    while cluster.unanswered:
        await cluster.respond()
    for renewal in renewals:
        (sent_at,) = renewal.confirmed_by
        assert sent_at > renewal.arrived_at
