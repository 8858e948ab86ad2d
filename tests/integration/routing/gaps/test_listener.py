"""The listener admits waiting visitors quickly, and serves the visitors that it has admitted even when it stops."""

import asyncio
import contextlib
import select
import socket
import ssl
import sys

import pytest
import uvloop

from kvstore.catalog.instance import split_address
from kvstore.services.proxy import listener
from kvstore.services.proxy.proxy import BuiltinProxy
from kvstore.services.proxy.service import Options
from kvstore.shared.system.listening import listen
from tests.support.routing.instances import local_proxy, name_responder, read_head
from tools.launcher.certificates import Authority, client_context
from tools.launcher.waiting import until


def test_waiting_visitors_are_accepted_in_a_few_iterations():
    """The proxy runs on uvloop, which accepts only one connection per descriptor and iteration."""

    async def accept():
        async with local_proxy() as local:
            address = split_address(local.listener.address)
            with contextlib.ExitStack() as visitors:
                for _ in range(24):
                    visitors.enter_context(socket.create_connection(address))
                for _ in range(10):
                    await asyncio.sleep(0)
                assert len(local.proxy.connections) == 24
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(address)

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(accept())


async def test_a_distant_visitor_finishes_the_handshake_during_a_stop(tmp_path, monkeypatch):
    authority, tls = Authority(tmp_path), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    pair = authority.issue("shop", hosts=["shop.example"])
    tls.load_cert_chain(pair.cert, pair.key)
    async with local_proxy(name_responder("a"), tls=tls, stop_timeout_s=600.0, idle_grace_s=0.0) as local:
        (reader, writer), (spare_reader, spare_writer) = await local.connect(), await local.connect()
        with contextlib.closing(writer), contextlib.closing(spare_writer):
            await until(lambda: len(local.proxy.connections) == 2)
            stop = asyncio.create_task(local.listener.stop())
            await asyncio.sleep(0.1)
            await writer.start_tls(client_context(authority.cert), server_hostname="shop.example")
            writer.write(b"POST / HTTP/1.1\r\nHost: shop.example\r\n\r\n")
            assert b" 200 " in await read_head(reader)
            # A connection that never sends a request delays the stop only while it is new.
            monkeypatch.setattr(listener, "FIRST_REQUEST_S", 0.1)
            await asyncio.wait_for(stop, 10)
            assert await spare_reader.read() == b""


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lets a process choose among a port's sockets")
@pytest.mark.parametrize("is_older", [True, False])
async def test_an_unfinished_tcp_handshake_survives_a_takeover(is_older, monkeypatch):
    """TCP_DEFER_ACCEPT keeps a connection half-open until it sends data, as a long round trip would."""
    monkeypatch.setattr(listener, "ROUND_TRIP_S", 0.5)
    sockets = listen([("127.0.0.1", 0)])
    address = sockets[0].getsockname()
    stopping = listener.Listener(BuiltinProxy("", Options()), idle_grace_s=0.0, takes_over=not is_older)
    if is_older:
        await stopping.start(sockets)
    sockets += listen([address], takes_over=True)
    own, other = sockets if is_older else reversed(sockets)
    if not is_older:
        await stopping.start([own])
    own.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 30)
    with other, contextlib.ExitStack() as stack:

        async def connect():
            """Returns a new connection's streams, or None if the other socket has got the connection."""
            reader, writer = await asyncio.open_connection(*address)
            stack.callback(writer.close)
            if not select.select([other], [], [], 0)[0]:
                return reader, writer
            stack.enter_context(other.accept()[0])
            return None

        reader, writer = await until(connect)
        stop = asyncio.create_task(stopping.stop())
        await asyncio.sleep(0.02)
        assert not any([await connect() for _ in range(12)])
        writer.write(b"POST / HTTP/1.1\r\nHost: shop.example\r\n\r\n")
        assert b" 503 " in await read_head(reader)
        await stop
