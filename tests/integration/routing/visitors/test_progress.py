"""A transfer that progresses at the peer never times out, and a graceful stop lets it finish."""

import asyncio
import contextlib
import socket
import time

import pytest

from kvstore.services.proxy.upstreams import Timeouts
from tests.support.routing.instances import local_proxy, name_responder, raw_responder, read_head
from tools.launcher.waiting import until

pytestmark = pytest.mark.slow

TIMEOUTS = Timeouts(read_s=0.5)
SLOW_S = 1.2  # more than two timeouts
SMALL, LARGE = 400_000, 12_000_000  # Only the small body fits into the kernel's buffer.
GET = b"GET / HTTP/1.1\r\nHost: x\r\n"
POST = b"POST / HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: %d\r\n\r\n"
OK = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n"
UPGRADE = b"Connection: Upgrade\r\nUpgrade: tcp\r\n\r\n"
SWITCHED = b"HTTP/1.1 101 Switching Protocols\r\n" + UPGRADE


def narrow_socket():
    """Returns a socket that acknowledges little more than has been read from it."""
    sock = socket.socket()
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8192)
    sock.settimeout(10)
    return sock


@contextlib.contextmanager
def visitor(local, request):
    with narrow_socket() as sock:
        sock.connect(("127.0.0.1", int(local.listener.address.rpartition(":")[2])))
        sock.sendall(request)
        yield sock


@contextlib.contextmanager
def narrow_server():
    with narrow_socket() as sock:
        sock.bind(("127.0.0.1", 0))
        sock.listen()
        yield sock, f"127.0.0.1:{sock.getsockname()[1]}"


def read_slowly(sock, size, chatter=b""):
    """Reads up to `size` zero bytes, at first at 200 kB/s, and returns their number. Sends `chatter` meanwhile, which
    resets the connection if the proxy has closed its socket."""
    count, fast_at = 0, time.monotonic() + SLOW_S
    with contextlib.suppress(ConnectionError):
        while count < size and (data := sock.recv(4096)):
            count += data.count(0)
            if time.monotonic() < fast_at:
                sock.send(chatter)
                time.sleep(0.02)
    return count


async def test_slow_download_finishes():
    async with local_proxy(raw_responder(OK % LARGE + bytes(LARGE)), timeouts=TIMEOUTS) as local:
        with visitor(local, GET + b"\r\n") as sock:
            assert await asyncio.to_thread(read_slowly, sock, LARGE) == LARGE


@pytest.mark.parametrize("size", [SMALL, LARGE])
async def test_upload_to_a_slow_instance_finishes(size):
    def serve():
        with server.accept()[0] as sock:
            assert read_slowly(sock, size) == size
            sock.sendall(OK % 0)

    with narrow_server() as (server, address):
        async with local_proxy(address, timeouts=TIMEOUTS) as local:
            response, _ = await asyncio.gather(
                local.exchange(POST % size + bytes(size)), asyncio.to_thread(serve)
            )
    assert response.startswith(b"HTTP/1.1 200 ")


async def test_upload_to_an_instance_that_does_not_read_times_out():
    with narrow_server() as (_, address):
        async with local_proxy(address, timeouts=TIMEOUTS) as local:
            assert (await local.exchange(POST % SMALL + bytes(SMALL))).startswith(b"HTTP/1.1 504 ")


async def test_slow_upload_of_a_buffered_body_finishes():
    async with local_proxy(name_responder("a"), timeouts=TIMEOUTS) as local:
        reader, writer = await local.connect()
        with contextlib.closing(writer):
            writer.write(POST % 60_000)
            for _ in range(30):
                writer.write(bytes(2000))
                await asyncio.sleep(SLOW_S / 30)
            assert (await read_head(reader)).startswith(b"HTTP/1.1 200 ")


async def test_tunnel_delivers_everything_after_the_instance_has_closed():
    async def serve(reader, writer):
        await read_head(reader)
        writer.write(SWITCHED + bytes(SMALL))
        writer.write_eof()
        await reader.read()

    async with local_proxy(serve, timeouts=TIMEOUTS) as local:
        with visitor(local, GET + UPGRADE) as sock:
            assert await asyncio.to_thread(read_slowly, sock, SMALL, b"ping") == SMALL


async def test_tunnel_delivers_everything_after_the_client_has_closed():
    def serve():
        with server.accept()[0] as sock:
            sock.recv(4096)
            sock.sendall(SWITCHED)
            return read_slowly(sock, SMALL, b"ping")

    with narrow_server() as (server, address):
        async with local_proxy(address, timeouts=TIMEOUTS) as local:
            count = asyncio.create_task(asyncio.to_thread(serve))
            reader, writer = await local.connect()
            with contextlib.closing(writer):
                writer.write(GET + UPGRADE)
                await read_head(reader)
                writer.write(bytes(SMALL))
                writer.write_eof()
                assert await count == SMALL


@pytest.mark.parametrize("is_supervised", [False, True])
@pytest.mark.parametrize("responds_first", [False, True])
async def test_stop_waits_until_the_client_has_the_response(is_supervised, responds_first):
    has_request = asyncio.Event()

    async def serve(reader, writer):
        await read_head(reader)
        has_request.set()
        await until(lambda: responds_first or local.proxy.is_stopping, "the stop")
        writer.write(OK % SMALL + bytes(SMALL))

    async with local_proxy(serve, stop_timeout_s=20.0, is_supervised=is_supervised) as local:
        with visitor(local, GET + b"\r\n") as sock:
            await has_request.wait()
            if responds_first:
                await asyncio.to_thread(sock.recv, 1)
            count, _ = await asyncio.gather(
                asyncio.to_thread(read_slowly, sock, SMALL, b"\n"), local.listener.stop()
            )
    assert count == SMALL


@pytest.mark.parametrize("is_supervised", [False, True])
async def test_stop_timeout_ends_a_download_that_is_not_read(is_supervised):
    serve = raw_responder(OK % LARGE + bytes(LARGE))
    async with local_proxy(serve, stop_timeout_s=0.1, is_supervised=is_supervised) as local:
        with visitor(local, GET + b"\r\n") as sock:
            await asyncio.to_thread(sock.recv, 1)
            await asyncio.wait_for(local.listener.stop(), 10)
            assert not local.proxy.connections
