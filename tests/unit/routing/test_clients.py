"""How the built-in proxy tells its clients apart, and which connections it closes when memory runs out."""

import asyncio
import contextlib
import errno
import random
import ssl
import time
import weakref

import pytest

from kvstore.services.proxy.clients import client_name
from kvstore.services.proxy.connection import Connection
from kvstore.services.proxy.messages import Request
from tests.support.routing.instances import local_proxy, name_responder, read_head
from tools.launcher.waiting import until


@pytest.mark.parametrize(
    ("ip", "name"),
    [
        ("192.0.2.1", "192.0.2.1"),
        ("::ffff:192.0.2.1", "192.0.2.1"),
        ("2001:db8:0:1::1", "2001:db8:0:1::/64"),
        ("2001:db8:0:1:ffff:2:3:4", "2001:db8:0:1::/64"),
        ("2001:db8:0:2::1", "2001:db8:0:2::/64"),
        ("fe80::1%eth0", "fe80::/64"),
    ],
)
def test_a_client_is_an_ipv4_address_or_an_ipv6_network(ip, name):
    assert client_name(ip) == name


async def test_the_client_that_holds_the_most_memory_loses_its_largest_connections():
    small = b"GET / HTTP/1.1\r\nHost: x\r\n"
    large = small + (b"A: %b\r\n" % (b"a" * 8000)) * 2
    sources_and_heads = [("127.0.0.2", large)] * 20 + [("127.0.0.2", small)] * 3 + [("127.0.0.3", large)] * 3
    random.Random(1).shuffle(sources_and_heads)
    async with local_proxy(name_responder("a")) as local:
        streams = [await local.connect(source) for source, _ in sources_and_heads]
        for (_, writer), (_, head) in zip(streams, sources_and_heads, strict=True):
            writer.write(head)
        connections = local.proxy.connections
        await until(
            lambda: sum(connection.message_bytes > 0 for connection in connections) == len(sources_and_heads),
            "the heads",
        )
        local.proxy.clients.max_memory_bytes = 1 << 20
        await until(
            lambda: sum(connection.memory_bytes() for connection in connections) <= 1 << 20, "the check"
        )
        assert len(connections) > 15
        for (reader, writer), (source, head) in zip(streams, sources_and_heads, strict=True):
            if (source, head) != ("127.0.0.2", large):
                writer.write(b"\r\n")
                assert b" 200 " in await read_head(reader)
            writer.close()
        await until(lambda: not local.proxy.clients.by_name, "the clients to be forgotten")


async def test_pipelined_requests_do_not_block_the_event_loop():
    async with local_proxy() as local:  # without instances, the proxy answers each request itself
        _, writer = await local.connect()
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n" * 100)
        service = local.proxy.services["web"]
        while (before := service.request_count) < 100:
            await asyncio.sleep(0)
            assert service.request_count <= before + 1
        writer.close()


async def test_tiny_chunks_do_not_block_the_event_loop():
    connection, iterations = Connection(), []
    connection.buffer += b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
    connection.buffer += b"1\r\nx\r\n" * 1000
    request = Request(connection)
    await request.read_head(1024)
    asyncio.get_running_loop().call_soon(iterations.append, 1)
    for _ in range(100):
        assert await request.read() == b"x"
    assert iterations


@pytest.mark.parametrize(
    ("is_tls", "start", "limit_s"),
    [(False, b"GET / HTTP/1.1\r\nX: ", 75), (True, b"\x16\x03\x01\x10\x00", 60)],
    ids=["header", "handshake"],
)
async def test_trickling_bytes_does_not_extend_the_time_limit(is_tls, start, limit_s, monkeypatch):
    loop, skipped_s = asyncio.get_running_loop(), 0
    monkeypatch.setattr(loop, "time", lambda: time.monotonic() + skipped_s)
    async with local_proxy(tls=ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER) if is_tls else None) as local:
        reader, writer = await local.connect()
        with contextlib.closing(writer):
            for data in (start, b"x"):
                writer.write(data)
                for _ in range(20):  # enough iterations for the proxy to accept and read
                    await asyncio.sleep(0)
                assert len(local.proxy.connections) == 1 and not reader.at_eof()
                skipped_s += limit_s / 2
            assert await asyncio.wait_for(reader.read(), 10) == b""


async def test_the_request_of_a_lost_connection_is_freed_without_the_garbage_collector():
    connection, request = Connection(), set()
    reference = weakref.ref(request)
    connection.connection_lost(ConnectionResetError(errno.ECONNRESET, "reset"))

    async def read_body(request):
        try:
            await connection.receive()
        except ConnectionResetError as error:
            return error.errno

    assert await read_body(request) == errno.ECONNRESET
    del request
    assert reference() is None
