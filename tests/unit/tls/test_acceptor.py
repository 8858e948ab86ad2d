"""kvstore/transport/tls/acceptor.py and stream.py: which clients are accepted, over loopback with real handshakes."""

import asyncio
import contextlib
import logging
import select
import socket
import ssl
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
from dns import resolver

from kvstore.transport.tls.acceptor import Handshake, TlsAcceptor
from kvstore.transport.tls.reloader import CertificateReloader
from kvstore.transport.tls.step_queue import StepQueue
from tools.launcher.certificates import client_context
from tools.launcher.waiting import until

BIG = bytes(range(256)) * 4096 * 16  # 16 MiB


@pytest.fixture
def logged_reasons(caplog):
    """Returns a function that returns the logged reasons for rejected connections, one per line."""
    with caplog.at_level(logging.WARNING, logger="kvstore"):
        yield lambda: "\n".join(
            record.fields["error"] for record in caplog.records if "rejected" in record.message
        )


class Echo(asyncio.Protocol):
    """Sends the client's common name, then everything it receives."""

    def __init__(self, name, protocols):
        self.name = name
        self.transport = None
        self.ended = asyncio.get_running_loop().create_future()
        self.pauses = 0
        protocols.append(self)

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


class Listener:
    def __init__(self, port, acceptor, protocols):
        self.port = port
        self.acceptor = acceptor
        self.protocols = protocols

    async def connect(self, context=None):
        name = "127.0.0.1" if context is not None else None
        return await asyncio.open_connection("127.0.0.1", self.port, ssl=context, server_hostname=name)

    async def greeting(self, context):
        """Returns the server's greeting, "<COMMON NAME>". Raises an error if the connection is rejected."""
        async with asyncio.timeout(10):
            reader, writer = await self.connect(context)
            try:
                return str((await reader.readuntil(b">")).decode())
            finally:
                writer.transport.abort()

    async def rejection(self, context):
        """Asserts that the connection is rejected, and returns the client's error."""
        with pytest.raises((OSError, asyncio.IncompleteReadError)) as raised:
            await self.greeting(context)
        return str(getattr(raised.value, "reason", raised.value))

    async def send_plain(self, payload):
        """Sends bytes without TLS, and waits until the server closes the connection."""
        reader, writer = await self.connect()
        writer.write(payload)
        with contextlib.suppress(ConnectionError):
            await reader.read()
        writer.transport.abort()


@contextlib.asynccontextmanager
async def serving(settings, *, optional=False, **limits):
    acceptor, protocols = TlsAcceptor(CertificateReloader(settings), **limits), list[Echo]()
    factory = acceptor.add_tls(lambda name: Echo(name, protocols), optional=optional)
    server = await asyncio.get_running_loop().create_server(factory, "127.0.0.1", 0)
    try:
        yield Listener(server.sockets[0].getsockname()[1], acceptor, protocols)
    finally:
        server.close()
        await acceptor.close()
        for echo in protocols:
            if echo.transport is not None:
                echo.transport.abort()
        await asyncio.gather(*(echo.ended for echo in protocols))


def client(authority, pair=None):
    context = client_context(authority.cert)
    if pair is not None:
        context.load_cert_chain(pair.cert, pair.key)
    return context


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_with_client_certificates(mutual, authority, stranger, alice, version, logged_reasons):
    """tests/compat/conformance/test_tls.py covers more rejected certificates."""
    async with serving(mutual) as listener:
        trusted, anonymous, untrusted = (
            client(authority, pair) for pair in (alice, None, stranger.issue("other"))
        )
        trusted.maximum_version = anonymous.maximum_version = version
        assert await listener.greeting(trusted) == "<alice>"
        assert "ALERT" in await listener.rejection(anonymous), "the server sends an alert before it closes"
        assert "tls: client didn't provide a certificate" in logged_reasons()
        await listener.rejection(untrusted)
        assert "tls: failed to verify certificate: unable to get local issuer" in logged_reasons()


@pytest.mark.slow
@pytest.mark.parametrize("is_trusted_client_waiting", [False, True])
async def test_a_rejected_client_that_keeps_sending_gets_the_alert(
    mutual, authority, alice, logged_reasons, is_trusted_client_waiting
):
    """An HTTP/2 client writes several times before it first reads. The server closes the connection after a while, or
    when another handshake needs its place."""

    def request(connection):
        connection.connect(("127.0.0.1", listener.port))
        poll = select.poll()
        poll.register(connection, select.POLLRDHUP)
        assert poll.poll(10_000), "the server has not finished sending"
        for _ in range(3):
            connection.sendall(b"request")
        connection.recv(1)

    async with serving(mutual, half_open_max=1) as listener:
        with client(authority).wrap_socket(socket.socket(), server_hostname="127.0.0.1") as connection:
            with pytest.raises(ssl.SSLError, match="CERTIFICATE_REQUIRED"):
                await asyncio.to_thread(request, connection)
            assert not listener.protocols
            if is_trusted_client_waiting:
                assert await listener.greeting(client(authority, alice)) == "<alice>"
            await until(lambda: not listener.acceptor.half_open)
    assert logged_reasons() == "tls: client didn't provide a certificate"


async def test_trusted_ca_without_client_cert_auth(mutual, authority, alice):
    async with serving(replace(mutual, client_cert_auth=False)) as listener:
        assert await listener.greeting(client(authority, alice)) == "<>"
        assert "CERTIFICATE_REQUIRED" in await listener.rejection(client(authority))


async def test_address_of_a_peer_must_match_its_certificate(mutual, authority, server, logged_reasons):
    peer_settings = replace(mutual, side="peer", checks_address=True)
    wrong_address_pair = authority.issue("elsewhere", hosts=("10.9.8.7",))
    host_name_pair = authority.issue("named", hosts=("localhost",))
    pair_without_hosts = authority.issue("nameless", hosts=())
    async with serving(peer_settings) as listener:
        assert await listener.greeting(client(authority, server)) == "<server>"
        assert await listener.greeting(client(authority, pair_without_hosts)) == "<>"
        assert await listener.greeting(client(authority, host_name_pair)) == "<>", (
            "the name resolves to the peer's address"
        )
        await listener.rejection(client(authority, wrong_address_pair))
        assert "x509: certificate is valid for 10.9.8.7, not 127.0.0.1" in logged_reasons()
    async with serving(replace(peer_settings, checks_address=False)) as listener:
        assert await listener.greeting(client(authority, wrong_address_pair)) == "<>"


async def test_all_names_of_a_peer_s_address_count(mutual, authority, monkeypatch):
    """In Kubernetes a pod's address has a PTR record for each of its Services."""
    names = [SimpleNamespace(target=f"node.{domain}.test.") for domain in ("one", "two", "three")]
    monkeypatch.setattr(resolver, "resolve_address", lambda address, lifetime: names)
    async with serving(replace(mutual, side="peer", checks_address=True)) as listener:
        assert (
            await listener.greeting(client(authority, authority.issue("two", hosts=["*.two.test"]))) == "<>"
        )
        await listener.rejection(client(authority, authority.issue("four", hosts=["*.four.test"])))


async def test_tls_may_be_optional(mutual, authority, alice):
    """Clients can migrate to TLS one at a time, on the same port."""
    async with serving(mutual, optional=True) as listener:
        assert await listener.greeting(client(authority, alice)) == "<alice>"
        await listener.rejection(client(authority))
        reader, writer = await asyncio.open_connection("127.0.0.1", listener.port)
        writer.write(b"PRI * HTTP/2.0")
        assert (await reader.readexactly(2 + 14)) == b"<>PRI * HTTP/2.0"
        writer.close()


async def test_every_certificate_in_the_ca_file_is_trusted(one_way, stranger):
    """This includes certificates that are not CAs, as in Go and therefore in etcd."""
    leaf_pair = stranger.issue("pinned", cn="pinned")
    settings = replace(one_way, trusted_ca_file=str(leaf_pair.cert), client_cert_auth=True)
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.load_cert_chain(leaf_pair.cert, leaf_pair.key)
    async with serving(settings) as listener:
        assert await listener.greeting(context) == "<pinned>"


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
    """The server picks its first protocol that the client offers (RFC 7301 3.2). Peer ports do not offer HTTP/2."""
    context = client(authority)
    if offered:
        context.set_alpn_protocols(offered)
    async with serving(replace(one_way, side=side)) as listener:
        reader, writer = await listener.connect(context)
        await reader.readuntil(b">")
        selected = writer.get_extra_info("ssl_object").selected_alpn_protocol()
        assert selected == (chosen if side == "client" else chosen_by_peers)
        writer.transport.abort()


async def test_large_data_in_both_directions(one_way, authority):
    async with serving(one_way) as listener:
        reader, writer = await listener.connect(client(authority))
        await reader.readuntil(b">")
        [echo] = listener.protocols
        # The client reads nothing yet, so the server's write buffer fills and the server pauses reading.
        writer.write(BIG)
        await until(lambda: echo.pauses > 0)
        assert await reader.readexactly(len(BIG)) == BIG
        writer.close()
        await writer.wait_closed()
        assert await echo.ended is None


async def test_close_sends_what_was_written(one_way, authority):
    async with serving(one_way) as listener:
        reader, writer = await listener.connect(client(authority))
        await reader.readuntil(b">")
        [echo] = listener.protocols
        echo.transport.write(b"goodbye")
        echo.transport.close()
        echo.transport.write(b"not any more")
        assert echo.transport.is_closing()
        assert await reader.read() == b"goodbye"
        writer.close()
        with contextlib.suppress(OSError):
            await writer.wait_closed()


async def test_fragmented_handshake_and_a_modified_record(one_way, authority):
    async with serving(one_way) as listener:
        pipes = [ssl.MemoryBIO() for _ in range(2)]
        tls = client(authority).wrap_bio(pipes[0], pipes[1], server_hostname="127.0.0.1")
        reader, writer = await listener.connect()
        while not listener.protocols:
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
        await listener.protocols[0].ended
        writer.transport.abort()


@pytest.mark.parametrize(
    ("payload", "reason"),
    [
        (b"GET /health HTTP/1.1\r\n\r\n", "client sent an HTTP request to an HTTPS server"),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", "tls: first record does not look like a TLS handshake"),
        (bytes(range(256)) * 8, "tls:"),
        (b"\x16\x03\x01\x10\x01" + b"\0" * 5000, "tls:"),
        (b"\x16\x03\x01\x3f\xff\x01\x00\x3f\xfb" + b"\0" * 400_000, "tls:"),
        (b"\x16\x03", "no handshake within 0.5 s"),
    ],
)
async def test_data_that_is_not_a_handshake_is_rejected(one_way, payload, reason, logged_reasons):
    async with serving(one_way, handshake_timeout_s=0.5) as listener:
        await listener.send_plain(payload)
        assert reason in logged_reasons()
        assert not listener.acceptor.half_open and not listener.protocols


async def test_log_of_refusals_is_limited(one_way, logged_reasons):
    async with serving(one_way) as listener:
        for _ in range(30):
            await listener.send_plain(b"nonsense" * 4)
        assert 20 <= len(logged_reasons().splitlines()) < 30


async def test_close_ends_half_open_connections(one_way):
    async with serving(one_way) as listener:
        send_task = asyncio.ensure_future(listener.send_plain(b""))
        await until(lambda: bool(listener.acceptor.half_open))
        await listener.acceptor.close()
        await send_task


class FakeHandshake:
    """An unfinished handshake that waits either for the client or for the handshake thread."""

    def __init__(self, acceptor, *, for_client):
        self._acceptor = acceptor
        self.is_computing = not for_client
        self.is_refused = False

    def refuse(self, reason):
        self.is_refused = True
        self._acceptor.remove(self)


@pytest.mark.parametrize(
    ("waiting_for_client", "count", "refused"),
    [({1, 20}, 24, []), ({1, 20}, 27, [0, 1, 2]), ({1, 5, 6, 7}, 8, [1])],
    ids=["backlog", "backlog at its limit", "idle clients"],
)
def test_a_backlog_evicts_no_handshake_that_was_already_computed(waiting_for_client, count, refused):
    reloader = SimpleNamespace(settings=SimpleNamespace(side="client"))
    acceptor = TlsAcceptor(reloader, half_open_max=3)
    handshakes = [FakeHandshake(acceptor, for_client=number in waiting_for_client) for number in range(count)]
    for handshake in handshakes:
        acceptor.computing_count = sum(other.is_computing for other in acceptor.half_open)
        acceptor.add(handshake)
    assert [number for number, handshake in enumerate(handshakes) if handshake.is_refused] == refused


async def test_a_backlog_is_computed_newest_first_and_without_closed_connections(
    one_way, authority, monkeypatch
):
    computed, advance, is_free = [], Handshake._advance, threading.Event()

    def record(handshake, data):
        computed.append(handshake)
        return advance(handshake, data)

    monkeypatch.setattr(Handshake, "_advance", record)
    async with serving(one_way) as listener:
        acceptor, clients = listener.acceptor, []
        acceptor.pool.submit(is_free.wait, 60)
        try:
            for number in range(4):
                clients.append(asyncio.create_task(listener.greeting(client(authority))))
                await until(lambda count=number + 1: acceptor.computing_count == count)
            handshakes = list(acceptor.half_open)
            clients.pop(1).cancel()
            await until(lambda: acceptor.computing_count == 3)
        finally:
            is_free.set()
        assert await asyncio.gather(*clients) == ["<>"] * 3
    assert [handshakes.index(each) for each in dict.fromkeys(computed)] == [3, 2, 0]
    assert acceptor.computing_count == 0


async def test_an_accepted_connection_reports_the_backlog_of_the_others(one_way, authority, monkeypatch):
    backlogs_s, is_free = [], threading.Event()
    async with serving(one_way) as listener:
        acceptor = listener.acceptor
        acceptor.on_accepted = backlogs_s.append
        assert await listener.greeting(client(authority)) == "<>"
        assert backlogs_s == [0]
        acceptor.pool.submit(is_free.wait, 60)
        try:
            waiting = acceptor.steps.submit(bool)
            await asyncio.sleep(0.05)
            monkeypatch.setattr(
                acceptor.steps, "submit", partial(asyncio.get_running_loop().run_in_executor, None)
            )
            assert await listener.greeting(client(authority)) == "<>"
        finally:
            is_free.set()
        await waiting
    assert backlogs_s[1] >= 0.04 and acceptor.steps.longest_wait_s == 0


async def test_no_step_starves_below_capacity():
    loop, results = asyncio.get_running_loop(), []
    with ThreadPoolExecutor(1) as pool:
        queue = StepQueue(pool)
        oldest = [queue.submit(lambda: time.sleep(0.001) or True) for _ in range(50)]
        deadline = loop.time() + 20
        while not all(step.done() for step in oldest):
            assert loop.time() < deadline
            results.append(queue.submit(lambda: time.sleep(0.001) or True))
            await asyncio.sleep(0.004)
        assert all(await asyncio.gather(*oldest, *results))


async def test_a_revocation_closes_and_rejects_only_the_connections_of_its_holder(
    mutual, authority, alice, server
):
    def abort(writer):
        writer.transport.abort()

    async with serving(mutual) as listener, contextlib.AsyncExitStack() as stack:
        for pair in (alice, server):
            reader, writer = await listener.connect(client(authority, pair))
            stack.callback(abort, writer)
            await reader.readuntil(b">")
        # The second revocation is older than its holder's certificate.
        listener.acceptor.revoke({"clients/alice": int(time.time()), "clients/server": 1})
        assert [echo.name for echo in listener.protocols if echo.transport.is_closing()] == ["alice"]

        reader, writer = await listener.connect(client(authority, alice))
        stack.callback(abort, writer)
        writer.write(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        assert b"has been revoked" in await reader.read(4096)
        assert await listener.greeting(client(authority, server)) == "<server>"
