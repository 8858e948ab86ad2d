"""The listening server."""

import asyncio
import socket

from kvstore.transport.wire.server import serve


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
