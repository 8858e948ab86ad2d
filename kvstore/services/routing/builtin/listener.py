"""The builtin proxy's ports, and its graceful shutdown.

stop() ─► no new connections ─► idle_grace_s: an idle connection may send one more request, and is then closed
       ─► idle connections are closed ─► requests and websockets finish
       ─► stop_timeout_s after stop() was called: websockets get close code 1001, requests are cut off
"""

from __future__ import annotations

import asyncio
import logging
import resource
import socket
import ssl
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from kvstore.services.routing.builtin.client import ClientConnection
from kvstore.services.routing.builtin.proxy import BuiltinProxy
from kvstore.services.routing.builtin.tls import TlsConnection
from kvstore.services.routing.builtin.tunnel import CLOSE_TIMEOUT_S
from kvstore.shared.instance import join_address
from kvstore.shared.system.listening import BACKLOG

IDLE_GRACE_S = 0.25
FLUSH_S = 0.5  # time allowed for flushing completed responses
LARGE_BLOCK_BYTES = 2 << 20  # glibc then keeps up to twice this much freed memory
RESERVED_FILES = 32  # descriptors for the store's connections, the status port, the log and the event loop

log = logging.getLogger(__name__)


@dataclass(slots=True)
class Listener:
    """Accepts the proxy's client connections and drains them on shutdown."""

    proxy: BuiltinProxy
    stop_timeout_s: float = 10.0
    tls: ssl.SSLContext | None = None
    max_header_bytes: int = 16 * 1024  # limit for each header and for the request line
    idle_grace_s: float = IDLE_GRACE_S
    max_memory_bytes: int = 1 << 30  # for all connections together
    address: str = ""  # HOST:PORT of the first socket, set by start()
    _servers: list[asyncio.Server] = field(default_factory=list)

    async def start(
        self, sockets: Sequence[socket.socket], plain_sockets: Sequence[socket.socket] = ()
    ) -> None:
        """Starts accepting connections on listening sockets. `plain_sockets` do not use `tls`."""
        self.proxy.max_descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)[0] - RESERVED_FILES
        self.proxy.clients.max_memory_bytes = self.max_memory_bytes
        # Freeing a large block raises glibc's thresholds for returning memory to the kernel (see mallopt(3)).
        # Otherwise the buffers of every large response are returned and faulted in again.
        bytes(LARGE_BLOCK_BYTES)
        self.address, *others = (
            join_address(*sock.getsockname()[:2]) for sock in (*sockets, *plain_sockets[1:])
        )
        for sock in sockets:
            await self._accept_on(sock, self.tls)
        for sock in plain_sockets:
            await self._accept_on(sock, None)
        if others:
            log.info("also serving %s", ", ".join(others))

    async def _accept_on(self, sock: socket.socket, tls: ssl.SSLContext | None) -> None:
        def accept() -> ClientConnection:
            if tls is None:
                return ClientConnection(self.proxy, self.max_header_bytes)
            return TlsConnection(self.proxy, self.max_header_bytes, tls)

        self._servers.append(
            await asyncio.get_running_loop().create_server(accept, sock=sock, backlog=BACKLOG)
        )

    async def stop(self) -> None:
        """Shuts down gracefully, and closes the proxy. May be called again."""
        servers, self._servers = self._servers, []
        for server in servers:
            server.close()
        if servers:
            await self._drain()
            self._close_idle()
            await _wait_until(lambda: not self.proxy.connections, FLUSH_S)
            for connection in list(self.proxy.connections):
                connection.abort()
            await _wait_until(lambda: not self.proxy.connections and not self.proxy.busy_connections, FLUSH_S)
        self.proxy.close()
        await asyncio.sleep(0)  # lets the event loop finish the closed transports

    def _close_idle(self) -> None:
        for connection in self.proxy.connections - self.proxy.busy_connections:
            connection.close(self.stop_timeout_s + FLUSH_S)

    async def _drain(self) -> None:
        proxy = self.proxy
        proxy.is_stopping = True
        deadline = asyncio.get_running_loop().time() + self.stop_timeout_s
        await _wait_until(lambda: not self.proxy.connections, min(self.idle_grace_s, self.stop_timeout_s))
        self._close_idle()
        left_s = deadline - asyncio.get_running_loop().time()
        if not await _wait_until(lambda: not proxy.busy_connections, left_s):
            for upstream in proxy.upstreams:
                upstream.close_websockets()
            await _wait_until(
                lambda: not any(upstream.websockets for upstream in proxy.upstreams),
                CLOSE_TIMEOUT_S + FLUSH_S,
            )


async def _wait_until(condition: Callable[[], bool], timeout_s: float) -> bool:
    """Returns False if the condition is not met within the time."""
    deadline = asyncio.get_running_loop().time() + timeout_s
    while not condition():
        if asyncio.get_running_loop().time() >= deadline:
            return False
        await asyncio.sleep(0.01)
    return True
