"""The builtin proxy's port, and its graceful shutdown.

stop() ─► no new connections ─► idle_grace_s: an idle connection may send one more request, and is then closed
       ─► idle connections are closed ─► requests and websockets finish
       ─► stop_timeout_s after stop() was called: websockets get close code 1001, requests are cut off
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Callable
from dataclasses import dataclass, field

from kvstore.services.routing.builtin.client import ClientConnection
from kvstore.services.routing.builtin.connection import Connection
from kvstore.services.routing.builtin.proxy import BuiltinProxy
from kvstore.services.routing.builtin.tunnel import CLOSE_TIMEOUT_S
from kvstore.shared.instance import join_address

IDLE_GRACE_S = 0.25
FLUSH_S = 0.5  # time allowed for flushing completed responses


@dataclass(slots=True)
class Listener:
    """Accepts the proxy's client connections and drains them on shutdown."""

    proxy: BuiltinProxy
    host: str
    port: int  # 0: any free port
    stop_timeout_s: float = 10.0
    tls: ssl.SSLContext | None = None
    max_header_bytes: int = 16 * 1024  # limit for each header and for the request line
    takes_over: bool = False  # shares the port with a running proxy
    idle_grace_s: float = IDLE_GRACE_S
    address: str = ""  # HOST:PORT, set by start()
    _server: asyncio.Server | None = None
    _connections: set[Connection] = field(default_factory=set)

    async def start(self) -> None:
        """Raises OSError if the port cannot be opened."""
        self._server = await asyncio.get_running_loop().create_server(
            lambda: ClientConnection(self.proxy, self.max_header_bytes, self._connections),
            self.host,
            self.port,
            backlog=1024,
            ssl=self.tls,
            reuse_port=self.takes_over,
        )
        for opened in self._server.sockets:
            # Set only after binding, so that only a proxy with takes_over can bind a port that is in use.
            opened.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            opened.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)  # accepted sockets inherit it
        self.address = join_address(*self._server.sockets[0].getsockname()[:2])

    async def stop(self) -> None:
        """Shuts down gracefully, and closes the proxy. May be called again."""
        server, self._server = self._server, None
        if server is not None:
            server.close()
            await self._drain()
            self._close_idle()
            await _wait_until(lambda: not self._connections, FLUSH_S)
            for connection in list(self._connections):
                connection.abort()
            await _wait_until(lambda: not self._connections and not self.proxy.busy_connections, FLUSH_S)
        self.proxy.close()
        await asyncio.sleep(0)  # lets the event loop finish the closed transports

    def _close_idle(self) -> None:
        for connection in self._connections - self.proxy.busy_connections:
            connection.close(self.stop_timeout_s + FLUSH_S)

    async def _drain(self) -> None:
        proxy = self.proxy
        proxy.is_stopping = True
        deadline = asyncio.get_running_loop().time() + self.stop_timeout_s
        await _wait_until(lambda: not self._connections, min(self.idle_grace_s, self.stop_timeout_s))
        self._close_idle()
        left_s = deadline - asyncio.get_running_loop().time()
        if not await _wait_until(lambda: not proxy.busy_connections, left_s):
            for upstream in proxy.upstreams:
                upstream.close_websockets()
            await _wait_until(
                lambda: not any(one.websockets for one in proxy.upstreams), CLOSE_TIMEOUT_S + FLUSH_S
            )


async def _wait_until(condition: Callable[[], bool], timeout_s: float) -> bool:
    """Returns False if the condition is not met within the time."""
    end = asyncio.get_running_loop().time() + timeout_s
    while not condition():
        if asyncio.get_running_loop().time() >= end:
            return False
        await asyncio.sleep(0.01)
    return True
