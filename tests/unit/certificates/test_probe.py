"""Tests the check of whether a name reaches a proxy. All names resolve to loopback."""

import asyncio
import contextlib
import socket
import ssl
import threading
from types import SimpleNamespace

import pytest

from kvstore.services.certificates import probe
from tools.launcher.certificates import Authority

CHALLENGE = "token.thumbprint"
OK = f"200 OK\r\n\r\n{CHALLENGE}"


@pytest.fixture
async def server(monkeypatch, tmp_path):
    """Yields a server for HTTP and HTTPS that sends `responses` in turn, and leaves its connections open."""
    state = SimpleNamespace(responses=[], requests=[], connections=[])

    async def respond(reader, writer):
        state.requests.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(f"HTTP/1.1 {state.responses.pop(0)}".encode())
        stack.callback(lambda: writer.transport.abort())  # The closure keeps the writer from being finalized.

    def look_up(name, *_, **__):
        return [(0, 0, 0, "", ("127.0.0.2" if name == "internal.example." else "127.0.0.1", 0))]

    async def connect(address, port, open_connection=asyncio.open_connection):
        state.connections.append((address, port))
        return await open_connection(*(secure if port == 443 else plain).sockets[0].getsockname())

    pair, context = Authority(tmp_path, "ca").issue("server"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pair.cert, pair.key)
    async with (
        await asyncio.start_server(respond, "127.0.0.1", 0) as plain,
        await asyncio.start_server(respond, "127.0.0.1", 0, ssl=context) as secure,
        contextlib.AsyncExitStack() as stack,
    ):
        monkeypatch.setattr(socket, "getaddrinfo", look_up)
        monkeypatch.setattr(asyncio, "open_connection", connect)
        monkeypatch.setattr(probe, "TIMEOUT_S", 600)
        monkeypatch.setattr(probe, "CONNECT_TIMEOUT_S", 600)
        yield state


@pytest.mark.parametrize(
    ("response", "reached"),
    [(OK, True), (f"404 Not Found\r\n\r\n{CHALLENGE}", False), ("200 OK\r\n\r\n" + "token" * 9999, False)],
    ids=["proxy", "error", "other site"],
)
async def test_only_the_response_to_the_challenge_counts(server, response, reached):
    server.responses = [response]
    assert await probe.observe("shop.example", CHALLENGE) == ("127.0.0.1", reached)
    assert server.requests[0].startswith(
        b"GET /.well-known/acme-challenge/token HTTP/1.1\r\nHost: shop.example\r\n"
    )


@pytest.mark.parametrize(
    ("location", "is_followed"),
    [
        ("/other", True),
        ("https://www.shop.example/", True),
        ("http://shop.example:2379/", False),
        ("http://127.0.0.1/", False),
        ("http://internal.example/", False),
        ("ftp://shop.example/", False),
        ("http://[/", False),
    ],
)
async def test_redirects_are_followed_only_as_a_ca_would(server, location, is_followed):
    server.responses = [f"301 Moved\r\nLocation: {location}\r\n\r\n", OK]
    assert (await probe.observe("shop.example", CHALLENGE)).reached == is_followed
    assert len(server.connections) == 1 + is_followed


async def test_a_redirect_loop_and_an_unfinished_response_end(server, monkeypatch):
    server.responses = ["302 Found\r\nLocation: /\r\n\r\n"] * 11 + ["200"]
    assert not (await probe.observe("shop.example", CHALLENGE)).reached
    monkeypatch.setattr(probe, "TIMEOUT_S", 0.3)
    assert not (await probe.observe("shop.example", CHALLENGE)).reached


async def test_lookups_that_hang_use_a_bounded_number_of_dedicated_threads(monkeypatch):
    released = threading.Event()
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: released.wait() and [])
    lookups = asyncio.gather(*(probe.resolve("shop.example") for _ in range(100)))
    try:
        await asyncio.sleep(0)
        threads = await asyncio.to_thread(threading.enumerate)
        assert sum(thread.name == "certificate probe" for thread in threads) == probe.MAX_LOOKUPS
    finally:
        released.set()
        await lookups
