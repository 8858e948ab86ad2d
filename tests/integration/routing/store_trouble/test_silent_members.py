"""A renewal moves to another member before its lease ends, even if the silent member still answers pings."""

import asyncio
import contextlib
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from kvstore.catalog.instance import Instance
from kvstore.client import Client
from kvstore.client.lease import Renewals
from kvstore.client.transport.stream import Stream
from kvstore.services.readiness.streamed import StreamRegistration
from kvstore.services.readiness.terms import Terms
from tools.launcher.cluster import running_cluster
from tools.launcher.waiting import until

pytestmark = pytest.mark.slow
INSTANCE = Instance("web", "a", "10.0.0.1:80")


class Network:
    """Three endpoints of one member. Stream requests to the `silent` ones vanish, as in a follower that is cut off."""

    def __init__(self, endpoint):
        self.endpoints = [f"http://{endpoint}/{number}" for number in range(3)]
        self.silent, self.dropped, self.delivered = [], [], []


@pytest.fixture(scope="module")
def endpoint():
    with running_cluster() as cluster:
        yield cluster.endpoints[0]


@pytest.fixture
def network(endpoint, monkeypatch):
    network, put = Network(endpoint), Stream.put

    def put_or_drop(stream, request):
        if stream.endpoint.name in network.silent:
            network.dropped.append(stream.endpoint.name)
        else:
            network.delivered.append(request)
            put(stream, request)

    monkeypatch.setattr(Stream, "put", put_or_drop)
    return network


@contextlib.asynccontextmanager
async def announced(network, grace_ms=3000):
    """Yields a client, a registration, and the mock that is called after each announcement."""
    async with Client(network.endpoints, shuffle=False, timeout_s=600) as client:
        on_lease = Mock()
        registration = StreamRegistration(client, Terms(3000, grace_ms, True, AsyncMock(), on_lease, Mock()))
        registration.want(INSTANCE)
        task = asyncio.create_task(registration.run())
        try:
            await until(lambda: on_lease.called, "the announcement")
            yield client, registration, on_lease
        finally:
            network.silent = []
            task.cancel()
            await asyncio.wait([task])


async def test_an_announcer_moves_to_the_only_working_member_and_back(network):
    async with announced(network) as (client, registration, on_lease):
        before = (await client.get(INSTANCE.key)).kvs
        for silent in (network.endpoints[:2], network.endpoints[1:]):
            await until(lambda: registration._has_renewed, "a renewal")
            on_lease.reset_mock()
            network.silent = silent
            await until(lambda: on_lease.called, "the announcement at the working member")
            assert (await client.get(INSTANCE.key)).kvs == before


async def test_leaving_a_member_does_not_start_the_grace_period(network):
    async with announced(network, grace_ms=0) as (client, _, on_lease):
        before = (await client.get(INSTANCE.key)).kvs
        on_lease.reset_mock()
        network.silent = network.endpoints[:1]
        await until(lambda: on_lease.called, "the announcement at another member")
        assert (await client.get(INSTANCE.key)).kvs == before


async def test_repeated_checks_of_a_member_do_not_close_the_connection(network):
    async with announced(network) as (_, registration, _):
        stream = registration._stream
        for _ in range(10):
            await stream.ping_or_abort(5)
            assert stream._connection.takes_calls


async def test_many_late_renewals_do_not_exceed_the_limit_on_control_frames(network):
    async with announced(network) as (_, registration, _):
        stream = registration._stream
        for _ in range(20_000):
            await stream.replace_if_silent(0.3)
        assert stream.connection.takes_calls


async def test_the_lease_is_renewed_while_a_change_waits_at_a_silent_member(network):
    async with announced(network) as (client, registration, _):
        network.silent, network.delivered = network.endpoints[:2], []
        registration.want(replace(INSTANCE, weight=7))
        await until(lambda: len(network.delivered) > 7, "renewals for longer than the TTL")
        assert (await client.get(INSTANCE.key)).kvs


async def test_an_announcer_stays_if_no_member_does_better(network):
    async with announced(network) as (_, registration, _):
        stream, network.silent = registration._stream, network.endpoints
        await until(lambda: network.dropped.count(network.endpoints[1]) > 1, "a second round of renewals")
        assert registration._stream is stream


async def test_a_plain_lease_is_not_renewed_twice_at_a_silent_member(network):
    async with Client(network.endpoints, shuffle=False) as client:
        with contextlib.closing(Renewals(client.caller, (await client.lease_grant(60)).id)) as renewals:
            await renewals.renew(10)
            network.silent = network.endpoints[:1]
            await renewals.renew(2)
    assert network.dropped == network.silent
