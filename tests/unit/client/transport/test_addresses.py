"""A host name with several addresses: a failure moves the client away from the address where it happened."""

import asyncio
import contextlib
import socket

import pytest

from kvstore.client import Client, OutcomeUnknown, RequestTimeout
from kvstore.client.rpc.methods import LEASE_KEEP_ALIVE, PUT, RANGE
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.unit.client.server import answers, serving


async def hangs(peer):
    await peer.greet()
    await peer.until_gone()


async def hangs_in_handshake(peer):
    await peer.until_gone()


async def closes_in_handshake(peer):
    pass


@contextlib.asynccontextmanager
async def named(monkeypatch, *scripts):
    """Starts a server for each script, and makes every host name resolve to these servers, in this order."""
    async with contextlib.AsyncExitStack() as stack:
        servers = [await stack.enter_async_context(serving(script)) for script in scripts]

        async def look_up(host, port, kind):
            ports = (int(server.endpoint.rpartition(":")[2]) for server in servers)
            return [(socket.AF_INET, kind, 0, "", ("127.0.0.1", port)) for port in ports]

        monkeypatch.setattr("kvstore.client.transport.dial.look_up", look_up)
        yield servers


@pytest.mark.parametrize("sick", [hangs_in_handshake, closes_in_handshake])
@pytest.mark.parametrize("sick_count", [1, 2])
async def test_a_new_client_gets_past_failed_handshakes(monkeypatch, sick, sick_count):
    async with (
        named(monkeypatch, *[sick] * sick_count, answers),
        Client("store:2379", dial_timeout_s=0.3, timeout_s=20) as client,
    ):
        assert (await client.put("k", "v")).header.revision == 5


async def late_read(caller):
    await caller.read(RANGE, pb.RangeRequest(key=b"k"), timeout_s=0.6)


async def late_write(caller):
    await caller.write(PUT, pb.PutRequest(key=b"k"), timeout_s=0.6)


async def late_stream(caller):
    stream = caller.open_stream(caller.choice.pinned, LEASE_KEEP_ALIVE)
    stream.put(pb.LeaseKeepAliveRequest())
    try:
        await stream.read(0.6)
    except RequestTimeout as error:
        caller.note(stream.endpoint, error)
        raise


@pytest.mark.parametrize("late_call", [late_read, late_write, late_stream])
async def test_a_late_failure_does_not_take_the_client_off_a_healthy_address(monkeypatch, late_call):
    async with named(monkeypatch, hangs, answers, answers) as servers, Client("store:2379") as client:
        await client.caller.reach(20)
        late = asyncio.create_task(late_call(client.caller))
        with pytest.raises(RequestTimeout):
            await client.caller.read(RANGE, pb.RangeRequest(key=b"k"), timeout_s=0.05)
        await client.get("k")
        with pytest.raises((RequestTimeout, OutcomeUnknown)):
            await late
        await client.get("k")
        assert [server.connections for server in servers] == [1, 1, 0]


async def test_a_late_renewal_stays_with_the_address_that_replaced_the_silent_one(monkeypatch):
    async with (
        named(monkeypatch, hangs, answers, answers) as servers,
        Client("store:2379", timeout_s=3) as client,
    ):
        assert (await client.lease_keep_alive_once(1)).ttl_s == 9
        assert [server.connections for server in servers] == [1, 1, 0]


async def test_moving_on_visits_each_address(monkeypatch):
    async with named(monkeypatch, answers, answers, answers) as servers, Client("store:2379") as client:
        for _ in servers:
            await client.get("k")
            client.caller.move_on()
        assert [server.connections for server in servers] == [1, 1, 1]
