"""Connections of the built-in proxy: addresses, half-closing clients, rejected uploads, and shared file descriptors."""

import asyncio
import contextlib
import random
import socket

import pytest
import uvloop

from kvstore.services.proxy import client as client_module
from kvstore.services.proxy import pool as pool_module
from kvstore.services.proxy.listener import Listener
from kvstore.services.proxy.messages import Response
from kvstore.services.proxy.pool import Pool, idle_connections
from kvstore.services.proxy.proxy import BuiltinProxy
from kvstore.services.proxy.service import Options
from kvstore.services.proxy.upstreams import Timeouts
from kvstore.shared.system.listening import listen
from tests.support.routing.instances import local_proxy, name_responder, raw_responder, read_head
from tests.support.tcp_server import tcp_server
from tools.launcher.waiting import until

GET = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"
POST = b"POST / HTTP/1.1\r\nHost: x\r\n"
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
REJECTION = b"HTTP/1.1 413 Content Too Large\r\nContent-Length: 3\r\n\r\nbig"
UPGRADE = b"Connection: Upgrade\r\nUpgrade: websocket\r\n\r\n"


def has_ipv6():
    with contextlib.suppress(OSError), socket.create_server(("::1", 0), family=socket.AF_INET6):
        return True
    return False


needs_ipv6 = pytest.mark.skipif(not has_ipv6(), reason="the loopback interface has no IPv6 address")


async def status_at(host, port):
    reader, writer = await asyncio.open_connection(host, port)
    with contextlib.closing(writer):
        writer.write(GET)
        return (await read_head(reader)).split()[1]


@contextlib.asynccontextmanager
async def listening(host, port):
    """Yields the port of a proxy that has no instances."""
    listener = Listener(BuiltinProxy("web", Options()), stop_timeout_s=0.0)
    await listener.start(listen([(host, port)]))
    try:
        yield int(listener.address.rpartition(":")[2])
    finally:
        await listener.stop()


@needs_ipv6
async def test_all_addresses_include_ipv4_and_ipv6():
    async with listening("*", 0) as port:
        assert [await status_at(host, port) for host in ("127.0.0.1", "::1")] == [b"503", b"503"]


@needs_ipv6
async def test_ipv4_is_served_with_a_warning_if_another_proxy_has_the_ipv6_port(caplog):
    async with listening("::1", 0) as port, listening("*", port):
        assert await status_at("127.0.0.1", port) == b"503"
    assert f"port {port} serves only IPv4" in caplog.text


@pytest.mark.parametrize(
    "request_bytes",
    [
        GET,
        GET + b"\r\n",
        GET + GET,
        POST + b"Content-Length: 2\r\n\r\nhi",
        POST + b"Content-Length: 300000\r\n\r\n" + b"x" * 300_000,
        POST + b"Transfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n",
    ],
    ids=range(6),
)
async def test_half_closing_client_gets_its_responses(request_bytes):
    async with local_proxy(name_responder("a")) as local:
        reader, writer = await local.connect()
        writer.write(request_bytes)
        writer.write_eof()
        before, *responses = (await asyncio.wait_for(reader.read(), 10)).split(b"HTTP/1.1 ")
        writer.close()
    assert before == b""
    assert [(response[:3], response[-1:]) for response in responses] == [
        (b"200", b"a")
    ] * request_bytes.count(b"Host")


@pytest.mark.parametrize("expects_continue", [False, True])
async def test_probes_of_a_half_closed_client_become_the_start_of_its_response(expects_continue, monkeypatch):
    """The proxy checks whether a half-closed client is still there by sending the first bytes of the status line."""
    monkeypatch.setattr(client_module, "PROBE_S", 0.0)
    may_respond = asyncio.Event()

    async def slow(reader, writer):
        await reader.readuntil(b"hi")
        await may_respond.wait()
        writer.write(OK)

    async with local_proxy(slow) as local:
        reader, writer = await local.connect()
        writer.write(POST + b"Expect: 100-continue\r\n" * expects_continue + b"Content-Length: 2\r\n\r\n")
        if expects_continue:
            assert await read_head(reader) == b"HTTP/1.1 100 Continue\r\n\r\n"
        writer.write(b"hi")
        writer.write_eof()
        assert await asyncio.wait_for(reader.readexactly(7), 10) == b"HTTP/1."
        may_respond.set()
        rest = await asyncio.wait_for(reader.read(), 10)
        writer.close()
    assert (rest[:10], rest[-6:]) == (b"1 200 OK\r\n", b"\r\n\r\nok")


async def test_client_that_leaves_a_silent_stream_cancels_its_request():
    is_closed = asyncio.Event()

    async def stream(reader, writer):
        await read_head(reader)
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await reader.read()
        is_closed.set()

    async with local_proxy(stream) as local:
        reader, writer = await local.connect()
        writer.write(GET)
        await read_head(reader)
        (connection,) = local.proxy.connections
        connection.streaming_since -= client_module.PROBE_S  # as if that time had passed
        writer.close()
        await asyncio.wait_for(is_closed.wait(), 10)


@pytest.mark.parametrize("length", [b"10", b"100000"])
async def test_body_that_ends_too_early_gets_400(length):
    async with local_proxy(name_responder("a")) as local:
        reader, writer = await local.connect()
        writer.write(POST + b"Content-Length: %b\r\n\r\nx" % length)
        writer.write_eof()
        assert (await read_head(reader)).startswith(b"HTTP/1.1 400 ")
        writer.close()
        assert not any(local.proxy.upstreams[0].faults.values())


@pytest.mark.parametrize(
    "new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"]
)
@pytest.mark.parametrize("rejection", [REJECTION, b"HTTP/1.0 413 No\r\n\r\nbig"], ids=["length", "shutdown"])
def test_response_is_read_after_a_write_has_failed(new_loop, rejection):
    async def upload(server):
        connection = await Pool(f"127.0.0.1:{server.getsockname()[1]}", 10).connect()
        connection.transport.pause_reading()  # so that a write detects the reset
        with server.accept()[0] as instance:
            connection.write(b"unread")
            await asyncio.to_thread(instance.recv, 1)
            instance.sendall(rejection)
            if rejection is not REJECTION:
                instance.shutdown(socket.SHUT_WR)
        await until(lambda: connection.write(b"more") or connection.is_ended, "a write to fail")
        response = Response(connection)
        await response.read_head("POST")
        return response.status, await response.read(), await response.read()

    with socket.create_server(("127.0.0.1", 0)) as server, asyncio.Runner(loop_factory=new_loop) as runner:
        assert runner.run(upload(server)) == (413, b"big", b"")


async def test_rejected_upload_is_discarded_for_as_long_as_the_client_sends(monkeypatch):
    """Clients such as http.client read the response only after they have sent the entire body."""
    loop = asyncio.get_running_loop()
    async with local_proxy(raw_responder(REJECTION), timeouts=Timeouts(read_s=60.0)) as local:
        reader, writer = await local.connect()
        writer.write(POST + b"Content-Length: 100000\r\n\r\n")
        assert (await asyncio.wait_for(reader.read(), 10)).startswith(b"HTTP/1.1 413 ")
        (connection,) = local.proxy.connections
        started, elapsed_s, real_time = loop.time(), 0, loop.time
        monkeypatch.setattr(loop, "time", lambda: real_time() + elapsed_s)
        while not connection.transport.is_closing():
            assert elapsed_s < 70, "--timeout limits the total time"
            expected = connection.received_bytes + 1
            writer.write(b"x")
            await until(lambda n=expected: connection.received_bytes == n or connection.is_ended, "the byte")
            await asyncio.sleep(0)  # the proxy discards the byte
            elapsed_s += 3
            for _ in range(3):  # a timer that has expired closes the connection
                await asyncio.sleep(0)
        assert loop.time() - started > 55
        writer.close()


async def websocket_server(reader, writer):
    """Accepts websockets, and responds to other requests with OK."""
    while b"Upgrade" not in await reader.readuntil(b"\r\n\r\n"):
        writer.write(OK)
    writer.write(b"HTTP/1.1 101 Switching Protocols\r\n" + UPGRADE)
    await reader.read()


@pytest.mark.parametrize("seed", range(3))
async def test_one_service_leaves_descriptors_for_the_others(seed, monkeypatch):
    """Websockets, idle clients and pooled connections never use up the descriptor limit, whatever the order and the
    bursts in which they arrive.
    """
    rng, limit, statuses = random.Random(seed), 200, set()
    monkeypatch.setattr(pool_module, "KEEPALIVE_S", 60.0)
    async with (
        local_proxy() as local,
        tcp_server(websocket_server) as address,
        contextlib.AsyncExitStack() as stack,
    ):
        proxy = local.proxy
        local.announce("a", address)
        proxy.max_descriptors = limit + len(idle_connections)  # earlier tests may have left idle connections
        (upstream,) = proxy.upstreams

        async def ask(request):
            """Sends a request on a new connection. Returns 1 if the proxy keeps the connection open, else 0."""
            reader, writer = await local.connect()
            stack.callback(writer.close)
            writer.write(request)
            try:
                head = await read_head(reader)
            except ConnectionError, asyncio.IncompleteReadError:  # the burst exceeds the client's limit
                return 0
            statuses.add(head.split()[1])
            if b"Connection: close" in head:
                writer.close()
                return 0
            return 1

        async def check(count):
            await until(lambda: len(proxy.connections) == count, "rejected clients to be closed")
            used = len(proxy.connections) + len(proxy.busy_connections) + len(idle_connections)
            assert proxy.max_descriptors - used >= 4, "there is no room for requests to other services"

        kept_count, requests = 0, (GET[:-2] + UPGRADE, GET)
        for request in rng.choices(requests, k=6):
            kept_count += sum(await asyncio.gather(*(ask(request) for _ in range(rng.randint(1, 60)))))
            await check(kept_count)
        for request in requests:  # then one at a time, until the proxy keeps no more
            while await ask(request):
                kept_count += 1
                await check(kept_count)
            await check(kept_count)
        assert {b"503"} < statuses <= {b"101", b"200", b"503"}
        assert not any(upstream.faults.values())
