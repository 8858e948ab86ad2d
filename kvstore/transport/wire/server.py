"""The listening server: creates a protocol for each connection, and closes gracefully."""

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable
from functools import partial
from typing import Final

from kvstore.rpc import Methods
from kvstore.transport.wire.address_penalties import AddressPenalties
from kvstore.transport.wire.call_metrics import CallMetrics
from kvstore.transport.wire.http1_bridge import Http1Factory
from kvstore.transport.wire.limits import Limits
from kvstore.transport.wire.protocol import ReadQueue, ServerState, WireProtocol, WriteScheduler

# Wraps a protocol factory with a TLS handshake. The factory is called with the common name of the client's certificate.
AddTls = Callable[[Callable[[str], asyncio.Protocol]], Callable[[], asyncio.Protocol]]


BACKLOG: Final = 4096
"""The listen backlog, sized for thousands of clients that connect simultaneously. It equals the kernel's default
limit."""
ACCEPTS_PER_ITERATION: Final = 16
"""The connections that one iteration of the event loop can accept. libuv accepts one per descriptor, so the socket is
duplicated. Otherwise, a member that is busy with iterations of 5 ms would admit only 200 clients per second."""


class Server:
    """Serves the clients of one address, from listen() until close()."""

    def __init__(
        self,
        sock: socket.socket,
        shared: ServerState,
        make_protocol: Callable[[], asyncio.Protocol],
        *,
        is_secure: bool,
    ) -> None:
        self.shared = shared
        self._make_protocol = make_protocol
        self._socket_file = str(sock.getsockname()) if sock.family == socket.AF_UNIX else ""
        self.is_secure = is_secure
        self._servers: list[asyncio.Server] = []

    async def listen(self, bound: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        for sock in (bound, *(bound.dup() for _ in range(ACCEPTS_PER_ITERATION - 1))):
            if sock.family == socket.AF_UNIX:
                server = await loop.create_unix_server(self._protocol, sock=sock, backlog=BACKLOG)
            else:
                server = await loop.create_server(self._protocol, sock=sock, backlog=BACKLOG)
            self._servers.append(server)

    def _protocol(self) -> asyncio.Protocol:
        return self._make_protocol()

    async def close(self, grace_s: float = 1.0) -> None:
        """Stops listening, sends GOAWAY, waits up to grace_s for open calls, then closes all connections."""
        for server in self._servers:
            server.close()
        if self._socket_file:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self._socket_file)
        await self._end_connections(grace_s)

    async def switch_protocol(self, make_protocol: Callable[[], asyncio.Protocol], grace_s: float) -> None:
        """Serves new connections with another protocol, and closes the existing ones as close() does."""
        self._make_protocol = make_protocol
        await self._end_connections(grace_s)

    async def _end_connections(self, grace_s: float) -> None:
        self.shared.is_ending = True
        for connection in list(self.shared.connections):
            connection.begin_close()
        deadline = asyncio.get_running_loop().time() + grace_s
        while self.shared.connections and asyncio.get_running_loop().time() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        for connection in list(self.shared.connections):
            connection.abort()


async def serve(
    sock: socket.socket,
    methods: Methods,
    *,
    limits: Limits | None = None,
    http1_factory: Http1Factory | None = None,
    add_tls: AddTls | None = None,
    call_metrics: CallMetrics | None = None,
    write_scheduler: WriteScheduler | None = None,
    read_queue: ReadQueue | None = None,
) -> Server:
    """Serves gRPC on a bound socket. With `http1_factory`, HTTP/1.1 is served too. With `add_tls`, both use TLS."""
    loop, limits = asyncio.get_running_loop(), limits or Limits()
    shared = ServerState(
        methods,
        limits,
        http1_factory,
        call_metrics or CallMetrics(),
        write_scheduler or WriteScheduler(loop),
        read_queue or ReadQueue(loop),
        AddressPenalties(limits.penalty_s),
    )
    protocol = partial(WireProtocol, shared)
    make_protocol = protocol if add_tls is None else add_tls(protocol)
    server = Server(sock, shared, make_protocol, is_secure=add_tls is not None)
    await server.listen(sock)
    return server
