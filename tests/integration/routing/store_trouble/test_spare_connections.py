"""A spare connection saves a handshake, and otherwise behaves like a new connection."""

import pytest

from kvstore.client import Client
from kvstore.client.transport.liveness import Liveness
from tools.launcher.cluster import running_cluster
from tools.launcher.waiting import until


@pytest.fixture(scope="module")
def endpoints():
    """Returns two names of one member."""
    with running_cluster() as cluster:
        yield [cluster.endpoints[0], cluster.endpoints[0] + "/"]


@pytest.fixture
async def client(endpoints):
    async with Client(endpoints, shuffle=False, dial_timeout_s=30) as client:
        yield client


@pytest.fixture
async def channel(client):
    """Returns the first endpoint's channel, which has a spare connection."""
    channel = client.caller._channel(client.caller.choice.pinned)
    channel.open_spare()
    await until(lambda: channel.has_connection, "the spare connection")
    return channel


async def test_working_spare_is_used(channel):
    spare = channel._connection
    await channel.connect(30)
    assert channel.is_connected
    assert channel._connection is spare


async def test_spare_of_a_hung_server_is_overtaken(client, channel):
    channel._connection._transport.pause_reading()
    assert await client.caller.take(client.caller.order()) == client.caller.choice.endpoints[1]


@pytest.mark.parametrize("was_used", [False, True])
async def test_connection_that_a_firewall_drops_is_replaced(channel, was_used, monkeypatch):
    dropped = channel._connection
    if was_used:
        await channel.connect(30)
    dropped._transport.pause_reading()
    monkeypatch.setattr(Liveness, "has_unacknowledged_data", True)
    await channel.ping(0.01)
    await channel.connect(30)
    assert channel._connection is not dropped
    assert not dropped.takes_calls
