"""The xDS server with misbehaving clients. The server runs in the test process, and the tests use raw streams."""

import asyncio

import grpc
import pytest
from envoy.service.discovery.v3 import discovery_pb2

from kvstore.catalog.instance import Instance
from kvstore.services.routing.xds.catalogue import Catalogue
from kvstore.services.routing.xds.kinds import Kind
from kvstore.services.routing.xds.server import SERVICE, XdsServer
from tests.support.routing.directories import set_instances

METHODS = ("StreamAggregatedResources", "DeltaAggregatedResources")
TIMEOUT_S = 20.0
SETTINGS, PING, GOAWAY = 4, 6, 7  # HTTP/2 frame types


def instances_at(port):
    return [Instance(service="web", id="a", address=f"10.0.0.1:{port}")]


@pytest.fixture
def plane():
    catalogue = Catalogue(["web"])
    set_instances(catalogue, instances_at(1))
    return catalogue


@pytest.fixture
async def address(plane):
    """The address of a running control plane."""
    server = XdsServer(plane, "127.0.0.1", 0)
    await server.start()
    yield server.address
    await server.stop()


@pytest.fixture
async def channel(address):
    async with grpc.aio.insecure_channel(address) as grpc_channel:
        yield grpc_channel


def request(kind=Kind.ENDPOINTS, **fields):
    message = discovery_pb2.DiscoveryRequest(type_url=kind, resource_names=["web"], **fields)
    message.node.id = "n"
    return message.SerializeToString()


async def next_reply(call):
    async with asyncio.timeout(TIMEOUT_S):
        data = await call.read()
    assert isinstance(data, bytes), f"the stream has ended: {await call.details()}"
    return discovery_pb2.DiscoveryResponse.FromString(data)


def open_stream(channel, method=METHODS[0]):
    stream_method = channel.stream_stream(f"/{SERVICE}/{method}", bytes, bytes)
    return stream_method()


async def assert_serves(channel):
    call = open_stream(channel)
    await call.write(request())
    assert (await next_reply(call)).type_url == Kind.ENDPOINTS
    call.cancel()


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("data", [b"\xff\xff", b""], ids=["garbage", "no type"])
async def test_invalid_request_ends_its_stream(channel, method, data):
    call = open_stream(channel, method)
    await call.write(data)
    async with asyncio.timeout(TIMEOUT_S):
        assert await call.code() == grpc.StatusCode.INVALID_ARGUMENT
    assert "the request" in await call.details()
    await assert_serves(channel)


async def test_unknown_resource_type_is_ignored(channel, caplog):
    call = open_stream(channel)
    for _ in range(3):
        await call.write(request("type.googleapis.com/nosuch"))
    await call.write(request())
    await next_reply(call)
    messages = [record.getMessage() for record in caplog.records if "does not have" in record.getMessage()]
    assert messages == ["n asks for type.googleapis.com/nosuch, which this control plane does not have"]


async def test_too_many_names_end_their_stream(channel):
    call = open_stream(channel)
    names = [str(number) for number in range(10_001)]
    await call.write(
        discovery_pb2.DiscoveryRequest(type_url=Kind.ROUTE, resource_names=names).SerializeToString()
    )
    async with asyncio.timeout(TIMEOUT_S):
        assert await call.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
    await assert_serves(channel)


@pytest.mark.slow
async def test_broken_streams_do_not_delay_others(channel, plane):
    calls = [open_stream(channel, METHODS[number % 2]) for number in range(60)]
    for number, call in enumerate(calls):
        if number % 2 == 0:
            await call.write(request())
            await next_reply(call)
    surviving_calls = calls[:20:2]
    for call in calls:
        if call not in surviving_calls:
            call.cancel()
    set_instances(plane, instances_at(2))
    assert {(await next_reply(call)).nonce for call in surviving_calls} == {"2"}


@pytest.mark.slow
async def test_slow_client_gets_only_the_latest_version(channel, plane):
    call = open_stream(channel)
    await call.write(request())
    await next_reply(call)
    for port in range(2, 1000):
        set_instances(plane, instances_at(port))  # all in one iteration of the event loop
    reply = await next_reply(call)
    assert reply.nonce == "2"
    assert b"10.0.0.1" in reply.resources[0].value
    set_instances(plane, instances_at(999))  # an unchanged set causes no response
    set_instances(plane, instances_at(1000))
    await asyncio.sleep(0)
    assert (await next_reply(call)).nonce == "3"


@pytest.mark.deep
async def test_clients_may_ping_while_nothing_is_sent(address):
    """The test writes HTTP/2 frames itself, because gRPC's client does not send pings this often."""
    host, _, port = address.partition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS))
    ack_count, kind = 0, PING
    try:
        async with asyncio.timeout(TIMEOUT_S):
            while ack_count < 6:  # by default, gRPC closes a connection after three excess pings
                if kind == PING:
                    await asyncio.sleep(0.25)  # Envoy pings only every 10 s
                    writer.write(frame(PING, bytes(8)))
                head = await reader.readexactly(9)
                kind = head[3]
                await reader.readexactly(int.from_bytes(head[:3]))
                assert kind != GOAWAY
                ack_count += kind == PING
    finally:
        writer.close()


def frame(kind, payload=b""):
    """An HTTP/2 frame of the connection (stream 0), without flags."""
    return len(payload).to_bytes(3) + bytes((kind, 0, 0, 0, 0, 0)) + payload


@pytest.mark.slow
async def test_equal_rejections_are_logged_once(channel, caplog):
    for _ in range(3):
        call = open_stream(channel)
        await call.write(request())
        reply = await next_reply(call)
        rejection = discovery_pb2.DiscoveryRequest(
            type_url=Kind.ENDPOINTS, resource_names=["web"], response_nonce=reply.nonce
        )
        rejection.error_detail.message = "no good"
        await call.write(rejection.SerializeToString())
        await call.write(request(Kind.ROUTE))
        await next_reply(call)  # this response shows that the server has read the rejection
    messages = [record.getMessage() for record in caplog.records if "rejected" in record.getMessage()]
    expected = "n rejected endpoints web: no good; it keeps its last version, and gets the next one in 1 s"
    assert messages == [f"{expected} at the earliest"]
