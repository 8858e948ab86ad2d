"""Batched and relayed writes of the built-in proxy deliver every byte once and in order, with flow control."""

import asyncio
import contextlib
import random
import select
import socket

import pytest

from kvstore.services.proxy.connection import BATCH_BYTES, STALLED_BYTES, Connection
from kvstore.services.proxy.messages import LAST_CHUNK, chunk
from tests.support.routing.instances import local_proxy, read_head

GET = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"
ENDINGS = {
    "close": lambda connection: connection.close(1.0),
    "abort": lambda connection: connection.abort(),
    "half-close": lambda connection: connection.write_eof(),
    "closed by the peer": lambda connection: connection.eof_received() or connection.transport.close(),
}


@contextlib.asynccontextmanager
async def connected():
    """Yields a connection, and the socket of its peer."""
    ours, theirs = socket.socketpair()
    _, connection = await asyncio.get_running_loop().create_connection(Connection, sock=ours)
    with theirs:
        theirs.settimeout(5)
        yield connection, theirs
        connection.abort()


@pytest.mark.parametrize("ending", ENDINGS)
async def test_batched_writes_are_sent_before_the_connection_ends(ending):
    async with connected() as (connection, peer):
        connection.write(b"one ")
        connection.write(bytearray(b"two"))
        assert connection.unsent_bytes() == 7
        ENDINGS[ending](connection)
        assert peer.recv(100) == b"one two"


async def test_small_writes_are_subject_to_flow_control():
    async with connected() as (connection, _):
        for _ in range(10_000):
            if connection.is_writable():
                connection.write(bytes(1000))
        assert not connection.is_writable()
        assert connection.unsent_bytes() < connection.transport.get_write_buffer_limits()[1] + 2 * BATCH_BYTES


async def read_chunked(reader):
    body = b""
    while size := int(await reader.readline(), 16):
        body += (await reader.readexactly(size + 2))[:-2]
    await reader.readline()
    return body


@pytest.mark.parametrize("seed", range(6))
async def test_streamed_responses_are_intact_however_they_are_split(seed):
    rng, is_chunked = random.Random(seed), seed % 2
    sizes = (1, 100, 5_000, 70_000, 400_000)
    bodies = [[rng.randbytes(size) for size in rng.sample(sizes * 2, 10)] for _ in range(3)]

    async def serve(reader, writer):
        for parts in bodies:  # a second connection would repeat the first body
            await read_head(reader)
            if is_chunked:
                rest = b"Transfer-Encoding: chunked\r\n\r\n" + b"".join(map(chunk, parts)) + LAST_CHUNK
            else:
                rest = b"Content-Length: %d\r\n\r\n%b" % (sum(map(len, parts)), b"".join(parts))
            writer.write(b"HTTP/1.1 200 OK\r\n")
            while rest:
                size = rng.choice(sizes)
                writer.write(rest[:size])
                rest = rest[size:]
                await asyncio.sleep(rng.choice((0, 0.001)))

    async with asyncio.timeout(20), local_proxy(serve) as local:
        reader, writer = await local.connect()
        with contextlib.closing(writer):
            for body in map(b"".join, bodies):
                writer.write(GET)
                assert (await read_head(reader)).startswith(b"HTTP/1.1 200 ")
                assert await (read_chunked(reader) if is_chunked else reader.readexactly(len(body))) == body


async def test_a_client_that_does_not_read_stalls_its_instance():
    is_stalled = asyncio.Event()

    async def serve(reader, writer):
        await read_head(reader)
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 1000000000\r\n\r\n")
        with contextlib.suppress(TimeoutError):
            for _ in range(100):
                writer.write(bytes(1 << 20))
                await asyncio.wait_for(writer.drain(), 0.3)
        is_stalled.set()
        writer.transport.abort()

    async with asyncio.timeout(20), local_proxy(serve) as local:
        _, writer = await local.connect()
        with contextlib.closing(writer):
            writer.write(GET)
            await is_stalled.wait()
            [client] = local.proxy.connections
            assert 0 < client.unsent_bytes() <= 2 * STALLED_BYTES


async def test_write_eof_after_an_unnoticed_reset_ends_the_connection():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        loop, ended = asyncio.get_running_loop(), asyncio.Event()
        transport, connection = await loop.create_connection(Connection, *listener.getsockname())
        connection.on_end = ended.set
    # Closing the listener resets the connection, which it has not accepted.
    assert select.select([transport.get_extra_info("socket")], [], [], 10)[0]
    connection.write_eof()
    await asyncio.wait_for(ended.wait(), 10)
