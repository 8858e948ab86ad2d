"""The listener admits waiting visitors quickly, and serves the visitors that it has admitted even when it stops."""

import asyncio
import contextlib
import socket
import ssl

import pytest
import uvloop

from kvstore.services.routing.builtin import listener
from kvstore.shared.instance import split_address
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
