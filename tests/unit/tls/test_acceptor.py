"""kvstore/transport/tls/acceptor.py and stream.py: which clients are accepted, over loopback with real handshakes."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import ssl
from dataclasses import replace
from types import SimpleNamespace

import pytest
from dns import resolver

from kvstore.transport.tls.acceptor import TlsAcceptor
from kvstore.transport.tls.reloader import CertificateReloader
from tools.launcher.certificates import client_context
from tools.launcher.waiting import until

BIG = bytes(range(256)) * 4096 * 16  # 16 MiB


@pytest.fixture
def logged(caplog):
    """Returns the reasons of refusals that were logged, a line for each."""
    with caplog.at_level(logging.WARNING, logger="kvstore"):
        yield lambda: "\n".join(
            record.fields["error"] for record in caplog.records if "rejected" in record.message
        )


class Echo(asyncio.Protocol):
    """Sends the client's common name, then everything it receives."""

    def __init__(self, name, made):
        self.name = name
        self.transport = None
        self.ended = asyncio.get_running_loop().create_future()
        self.pauses = 0
        made.append(self)

    def connection_made(self, transport):
        self.transport = transport
        self.transport.write(f"<{self.name}>".encode())

    def data_received(self, data):
        self.transport.write(data)

    def pause_writing(self):
        self.pauses += 1
        self.transport.pause_reading()

    def resume_writing(self):
        self.transport.resume_reading()

    def connection_lost(self, exc):
        self.ended.set_result(exc)


class Serving:
    def __init__(self, port, acceptor, made):
        self.port = port
        self.acceptor = acceptor
        self.made = made

    async def connect(self, context=None):
        name = "127.0.0.1" if context is not None else None
        return await asyncio.open_connection("127.0.0.1", self.port, ssl=context, server_hostname=name)

    async def greeting(self, context):
        """Returns the server's first line. Raises an error if the connection is refused."""
        async with asyncio.timeout(10):
            reader, writer = await self.connect(context)
            try:
                return str((await reader.readuntil(b">")).decode())
            finally:
                writer.transport.abort()

    async def refuses(self, context):
        """The client's error when the connection is refused."""
        with pytest.raises((OSError, asyncio.IncompleteReadError)) as failed:
            await self.greeting(context)
        return str(getattr(failed.value, "reason", failed.value))

    async def send_plain(self, words):
        """Sends bytes that are no handshake, and waits until the server closes the connection."""
        reader, writer = await self.connect()
        writer.write(words)
        with contextlib.suppress(ConnectionError):
            await reader.read()
        writer.transport.abort()


@contextlib.asynccontextmanager
async def serving(settings, *, optional=False, **bounds):
    acceptor, made = TlsAcceptor(CertificateReloader(settings), **bounds), list[Echo]()
    factory = acceptor.add_tls(lambda name: Echo(name, made), optional=optional)
    server = await asyncio.get_running_loop().create_server(factory, "127.0.0.1", 0)
    try:
        yield Serving(server.sockets[0].getsockname()[1], acceptor, made)
    finally:
        server.close()
        await acceptor.close()
        for each in made:
            if each.transport is not None:
                each.transport.abort()
        await asyncio.gather(*(each.ended for each in made))


def client(authority, pair=None):
    context = client_context(authority.cert)
    if pair is not None:
        context.load_cert_chain(pair.cert, pair.key)
    return context


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_with_client_certificates(mutual, authority, stranger, alice, version, logged):
    """tests/compat/conformance/test_tls.py has more that are refused."""
    async with serving(mutual) as it:
        shown, none, other = (client(authority, each) for each in (alice, None, stranger.issue("other")))
        shown.maximum_version = none.maximum_version = version
        assert await it.greeting(shown) == "<alice>"
        assert "ALERT" in await it.refuses(none), "the alert says why, before the connection ends"
        assert "tls: client didn't provide a certificate" in logged()
        await it.refuses(other)
        assert "tls: failed to verify certificate: unable to get local issuer" in logged()


async def test_trusted_ca_without_client_cert_auth(mutual, authority, alice):
    async with serving(replace(mutual, client_cert_auth=False)) as it:
        assert await it.greeting(client(authority, alice)) == "<>"
        assert "CERTIFICATE_REQUIRED" in await it.refuses(client(authority))


async def test_address_of_a_peer_must_match_its_certificate(mutual, authority, server, logged):
    peers = replace(mutual, side="peer", checks_address=True)
    elsewhere = authority.issue("elsewhere", hosts=("10.9.8.7",))
    named = authority.issue("named", hosts=("localhost",))
    nameless = authority.issue("nameless", hosts=())
    async with serving(peers) as it:
        assert await it.greeting(client(authority, server)) == "<server>"
        assert await it.greeting(client(authority, nameless)) == "<>"
        assert await it.greeting(client(authority, named)) == "<>", "by a name that leads to its address"
        await it.refuses(client(authority, elsewhere))
        assert "x509: certificate is valid for 10.9.8.7, not 127.0.0.1" in logged()
    async with serving(replace(peers, checks_address=False)) as it:
        assert await it.greeting(client(authority, elsewhere)) == "<>"


async def test_all_names_of_a_peer_s_address_count(mutual, authority, monkeypatch):
    """In Kubernetes a pod's address has a PTR record for each of its Services."""
    names = [SimpleNamespace(target=f"node.{domain}.test.") for domain in ("one", "two", "three")]
    monkeypatch.setattr(resolver, "resolve_address", lambda address, lifetime: names)
    async with serving(replace(mutual, side="peer", checks_address=True)) as it:
        assert await it.greeting(client(authority, authority.issue("two", hosts=["*.two.test"]))) == "<>"
        await it.refuses(client(authority, authority.issue("four", hosts=["*.four.test"])))


async def test_tls_may_be_optional(mutual, authority, alice):
    """Clients are moved to TLS one by one, at the same port."""
    async with serving(mutual, optional=True) as it:
        assert await it.greeting(client(authority, alice)) == "<alice>"
        await it.refuses(client(authority))
        reader, writer = await asyncio.open_connection("127.0.0.1", it.port)
        writer.write(b"PRI * HTTP/2.0")
        assert (await reader.readexactly(2 + 14)) == b"<>PRI * HTTP/2.0"
        writer.close()


async def test_every_certificate_in_the_ca_file_is_trusted(one_way, stranger):
    """Even one that is not a CA's, as in Go and so in etcd."""
    pinned = stranger.issue("pinned", cn="pinned")
    settings = replace(one_way, trusted_ca_file=str(pinned.cert), client_cert_auth=True)
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.load_cert_chain(pinned.cert, pinned.key)
    async with serving(settings) as it:
        assert await it.greeting(context) == "<pinned>"


@pytest.mark.parametrize(
    ("offered", "chosen", "chosen_by_peers"),
    [
        (["h2"], "h2", None),
        (["http/1.1", "h2"], "h2", "http/1.1"),
        (["http/1.1"], "http/1.1", "http/1.1"),
        ([], None, None),
        (["x"], None, None),
    ],
)
@pytest.mark.parametrize("side", ["client", "peer"])
async def test_alpn(one_way, authority, side, offered, chosen, chosen_by_peers):
    """RFC 7301 3.2: the first protocol of the server's list that the client offers. Peer ports do not offer HTTP/2."""
    context = client(authority)
    if offered:
        context.set_alpn_protocols(offered)
    async with serving(replace(one_way, side=side)) as it:
        reader, writer = await it.connect(context)
        await reader.readuntil(b">")
        selected = writer.get_extra_info("ssl_object").selected_alpn_protocol()
        assert selected == (chosen if side == "client" else chosen_by_peers)
        writer.transport.abort()


async def test_large_data_in_both_directions(one_way, authority):
    async with serving(one_way) as it:
        reader, writer = await it.connect(client(authority))
        await reader.readuntil(b">")
        [echo] = it.made
        writer.write(BIG)  # and reads nothing, so the socket's buffer fills, and reading stops for it
        await until(lambda: echo.pauses > 0)
        assert await reader.readexactly(len(BIG)) == BIG
        writer.close()
        await writer.wait_closed()
        assert await echo.ended is None


async def test_close_sends_what_was_written(one_way, authority):
    async with serving(one_way) as it:
        reader, writer = await it.connect(client(authority))
        await reader.readuntil(b">")
        [echo] = it.made
        echo.transport.write(b"goodbye")
        echo.transport.close()
        echo.transport.write(b"not any more")
        assert echo.transport.is_closing()
        assert await reader.read() == b"goodbye"
        writer.close()
        with contextlib.suppress(OSError):
            await writer.wait_closed()


async def test_fragmented_handshake_and_a_modified_record(one_way, authority):
    async with serving(one_way) as it:
        pipes = [ssl.MemoryBIO() for _ in range(2)]
        tls = client(authority).wrap_bio(pipes[0], pipes[1], server_hostname="127.0.0.1")
        reader, writer = await it.connect()
        while not it.made:
            with contextlib.suppress(ssl.SSLWantReadError):
                tls.do_handshake()
            for byte in pipes[1].read():
                writer.write(bytes((byte,)))
                await asyncio.sleep(0)
            pipes[0].write(await reader.read(65536))
        assert tls.read(100) == b"<>"
        tls.write(b"something")
        record = bytearray(pipes[1].read())
        record[-1] ^= 1
        writer.write(record)
        await it.made[0].ended
        writer.transport.abort()


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        (b"GET /health HTTP/1.1\r\n\r\n", "client sent an HTTP request to an HTTPS server"),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", "tls: first record does not look like a TLS handshake"),
        (bytes(range(256)) * 8, "tls:"),
        (b"\x16\x03\x01\x10\x01" + b"\0" * 5000, "tls:"),
        (b"\x16\x03\x01\x3f\xff\x01\x00\x3f\xfb" + b"\0" * 400_000, "tls:"),
        (b"\x16\x03", "no handshake within 0.5 s"),
    ],
)
async def test_data_that_is_no_handshake(one_way, words, reason, logged):
    async with serving(one_way, handshake_timeout_s=0.5) as it:
        await it.send_plain(words)
        assert reason in logged()
        assert not it.acceptor.half_open and not it.made


async def test_log_of_refusals_is_limited(one_way, logged):
    async with serving(one_way) as it:
        for _ in range(30):
            await it.send_plain(b"nonsense" * 4)
        assert 20 <= len(logged().splitlines()) < 30


async def test_close_ends_half_open_connections(one_way):
    async with serving(one_way) as it:
        waiting = asyncio.ensure_future(it.send_plain(b""))
        await until(lambda: bool(it.acceptor.half_open))
        await it.acceptor.close()
        await waiting


class Waiting:
    """A handshake that is half done."""

    def __init__(self, acceptor, *, for_client):
        self._acceptor = acceptor
        self.is_computing = not for_client
        self.is_refused = False

    def refuse(self, reason):
        self.is_refused = True
        self._acceptor.remove(self)


def test_handshakes_that_wait_for_the_thread_are_ended_last():
    reloader = SimpleNamespace(settings=SimpleNamespace(side="client"))
    acceptor = TlsAcceptor(reloader, half_open_max=3)
    made = [Waiting(acceptor, for_client=number == 1) for number in range(27)]
    for one in made:
        acceptor.add(one)
    assert [number for number, one in enumerate(made) if one.is_refused] == [0, 1, 2]
    assert len(acceptor.half_open) == 24
