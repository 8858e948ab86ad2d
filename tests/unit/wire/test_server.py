"""The listening server."""

import asyncio
import socket
from contextlib import ExitStack

import pytest
import uvloop

from kvstore.transport.wire.server import ACCEPTS_PER_ITERATION, serve


async def test_a_connection_accepted_during_a_protocol_switch_is_closed():
    """Otherwise its client would stay connected to a member forever after a cutover to another cluster."""
    loop, factories = asyncio.get_running_loop(), []

    def add_tls(make_protocol):
        factories.append(make_protocol)
        return make_protocol

    server = await serve(socket.create_server(("127.0.0.1", 0)), {}, add_tls=add_tls)
    await server.switch_protocol(asyncio.Protocol, 0.0)
    client_socket, server_socket = socket.socketpair()
    with client_socket:
        client_socket.setblocking(False)
        await loop.connect_accepted_socket(factories[0], server_socket)
        async with asyncio.timeout(2):
            assert await loop.sock_recv(client_socket, 1) == b""
    await server.close(0.0)


def test_waiting_clients_are_accepted_in_a_few_iterations():
    """A member runs on uvloop, which accepts only one connection per descriptor and iteration."""

    async def accept():
        sock = socket.create_server(("127.0.0.1", 0))
        address = sock.getsockname()
        server = await serve(sock, {})
        with ExitStack() as clients:
            for _ in range(4 * ACCEPTS_PER_ITERATION):
                clients.enter_context(socket.create_connection(address))
            for _ in range(8):
                await asyncio.sleep(0)
            accepted_count = len(server.shared.connections)
            await server.close(0.0)
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(address)
        return accepted_count

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        assert runner.run(accept()) == 4 * ACCEPTS_PER_ITERATION >= 64
