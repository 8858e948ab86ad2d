"""A late renewal replaces a silent connection, and a request that was left on that connection does no harm."""

import asyncio
import contextlib
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from kvstore.catalog.instance import Instance, decode
from kvstore.client import Client
from kvstore.services.readiness.stream_machine import State
from kvstore.services.readiness.streamed import StreamRegistration
from kvstore.services.readiness.terms import Terms
from tests.support.relay import ROUTES, endpoints_through
from tests.support.tcp_server import tcp_server
from tools.launcher.cluster import running_cluster
from tools.launcher.waiting import until

pytestmark = pytest.mark.slow
TTL_S = 3


class Balancer:
    """A TCP load balancer, which acknowledges all data. `links` has one event per connection, in order of arrival. A
    connection forwards nothing while its event is clear."""

    def __init__(self, target):
        self._host, _, self._port = target.rpartition("/")[2].rpartition(":")
        self.links, self.endpoint, self.accepts_stalled = [], "", False

    def stall(self):
        for link in self.links:
            link.clear()

    def resume(self):
        for link in self.links:
            link.set()

    async def serve(self, reader, writer):
        self.links.append(is_open := asyncio.Event())
        if not self.accepts_stalled:
            is_open.set()

        async def copy(source, target):
            with contextlib.closing(target), contextlib.suppress(ConnectionError):
                while data := await source.read(65536):
                    await is_open.wait()
                    target.write(data)

        from_member, to_member = await asyncio.open_connection(self._host, int(self._port))
        await asyncio.gather(copy(reader, to_member), copy(from_member, writer))


@pytest.fixture(scope="module")
def cluster():
    with running_cluster(size=3) as cluster:
        yield cluster


@pytest.fixture
async def balancer(cluster):
    balancer = Balancer(cluster.endpoints[0])
    async with tcp_server(balancer.serve) as balancer.endpoint:
        yield balancer


@pytest.fixture
async def observer(cluster):
    async with Client(cluster.leader().endpoint) as client:
        yield client


@pytest.fixture
def instance(request):
    return Instance("web", str(abs(hash(request.node.name))), "10.0.0.1:80", weight=1)


@contextlib.asynccontextmanager
async def announcer(endpoints, instance):
    async with Client(endpoints, shuffle=False) as client:
        registration = StreamRegistration(
            client, Terms(1000 * TTL_S, 100, False, AsyncMock(), Mock(), Mock())
        )
        registration.want(instance)
        task = asyncio.create_task(registration.run())
        try:
            await until(lambda: registration.announced, "the announcement")
            yield registration
        finally:
            task.cancel()
            await asyncio.wait([task])


async def weights(observer, instance):
    """Returns the weight in each version of the instance so far, and None for each deletion."""
    end_key, result = instance.key + b"/end", []
    await observer.put(end_key, b"")
    async with observer.watch(instance.key, prefix=True, start_revision=1) as watch:
        async for batch in watch:
            for event in batch.events:
                if event.kv.key == end_key:
                    return result
                result.append(decode(event.kv.key, event.kv.value).weight if event.type == "PUT" else None)


@pytest.mark.parametrize("route", ROUTES)
async def test_a_lock_and_an_instance_survive_a_dead_member_behind_a_balancer(
    balancer, observer, instance, route, tmp_path
):
    with contextlib.ExitStack() as stack:
        # The proxy connects through the balancer while it starts, so the event loop must keep running.
        endpoints = await asyncio.to_thread(
            stack.enter_context, endpoints_through(route, [balancer.endpoint], tmp_path)
        )
        async with (
            announcer(endpoints, instance),
            Client(endpoints) as client,
            client.lock(f"lock-{route}", ttl_s=TTL_S) as lock,
        ):
            balancer.stall()
            await asyncio.sleep(2 * TTL_S)
            assert not lock.is_lost
            assert await weights(observer, instance) == [1]


async def test_an_announcer_does_not_open_its_next_stream_on_a_silent_connection(balancer, instance):
    async with announcer(balancer.endpoint, instance) as registration:
        connection = registration._stream._connection
        balancer.accepts_stalled = True
        balancer.stall()
        await until(lambda: registration.error, "the timeout of the renewal")
        assert connection.is_parked
        balancer.accepts_stalled = False
        await until(lambda: not registration.error, "the announcement")


async def test_a_write_outlasts_the_replacement_of_its_connection(balancer):
    async with Client(balancer.endpoint, timeout_s=60) as client, client.lease(TTL_S):
        balancer.stall()
        put = asyncio.create_task(client.put("key", "value"))
        await until(lambda: len(balancer.links) == 2, "the new connection")
        await asyncio.sleep(0.2)
        balancer.resume()
        await put


async def test_a_member_without_a_quorum_keeps_its_connections(cluster, balancer, instance):
    async with (
        announcer(balancer.endpoint, instance),
        Client(balancer.endpoint) as client,
        client.lease(TTL_S),
    ):
        with contextlib.ExitStack() as stack:
            for member in cluster.members[1:]:
                member.pause()
                stack.callback(member.resume)
            await asyncio.sleep(TTL_S)
        assert len(balancer.links) == 2
    await asyncio.to_thread(cluster.wait_equal)


NEWER_WEIGHTS = pytest.mark.parametrize(
    "newer_weight", [3, 1, None], ids=["changed", "changed back", "withdrawn"]
)


async def delay_an_announcement(balancer, registration, instance, newer_weight):
    """Leaves weight 2 on a stalled connection, and returns when the newer request has been sent on a new stream."""
    old_stream = registration._stream
    await until(lambda: registration._machine.state is State.HELD, "the end of a renewal")
    balancer.stall()
    registration.want(replace(instance, weight=2))
    registration.want(newer_weight and replace(instance, weight=newer_weight))
    while registration._stream in (None, old_stream):  # noqa: ASYNC110 - until() would miss the moment
        await asyncio.sleep(0)


@NEWER_WEIGHTS
async def test_an_announcement_that_the_network_delays_never_overwrites_a_confirmed_newer_one(
    balancer, observer, instance, newer_weight
):
    async with announcer(balancer.endpoint, instance) as registration:
        await delay_an_announcement(balancer, registration, instance, newer_weight)
        await until(lambda: registration._machine.state in (State.HELD, State.EMPTY), "the confirmation")
        balancer.resume()
        await asyncio.sleep(TTL_S + 1)  # The old connection closes meanwhile.
        assert await weights(observer, instance) == [*dict.fromkeys([1, newer_weight])]


@NEWER_WEIGHTS
async def test_an_announcement_that_arrives_together_with_a_newer_one_is_corrected(
    balancer, observer, instance, newer_weight
):
    async with announcer(balancer.endpoint, instance) as registration:
        await delay_an_announcement(balancer, registration, instance, newer_weight)
        balancer.resume()
        await asyncio.sleep(TTL_S + 1)
        assert (await weights(observer, instance))[-1] == newer_weight


async def test_a_withdrawal_leaves_a_frozen_member(cluster, instance):
    frozen = next(member for member in cluster.members if member is not cluster.leader())
    async with announcer([frozen.endpoint, cluster.leader().endpoint], instance) as registration:
        revoke = registration._revoke = AsyncMock(wraps=registration._revoke)
        frozen.pause()
        try:
            registration.want(None)
            await until(lambda: revoke.called, "the revocation at the other member", timeout_s=TTL_S)
        finally:
            frozen.resume()


async def test_an_announcement_at_a_frozen_member_never_overwrites_a_newer_one(cluster, observer, instance):
    frozen = next(member for member in cluster.members if member is not cluster.leader())
    async with announcer([frozen.endpoint, cluster.leader().endpoint], instance) as registration:
        frozen.pause()
        try:
            registration.want(replace(instance, weight=2))
            registration.want(newer := replace(instance, weight=3))
            await until(lambda: registration.announced == newer, "the announcement at the other member")
        finally:
            frozen.resume()
        await asyncio.sleep(TTL_S + 1)
        assert await weights(observer, instance) == [1, 3]
