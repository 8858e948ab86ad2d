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
from dataclasses import dataclass

from aiohttp import web

from kvstore.services.routing.builtin.proxy import BuiltinProxy
from kvstore.services.routing.builtin.tunnel import CLOSE_TIMEOUT_S
from kvstore.shared.instance import join_address

IDLE_GRACE_S = 0.25
KEEPALIVE_S = 75.0  # closes a connection after this time without a complete request header
# Time allowed for reading the rest of a request body after the response, like nginx's lingering_timeout.
LINGERING_S = 1.0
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
    _server: web.Server | None = None
    _runner: web.ServerRunner | None = None
    _site: web.TCPSite | None = None

    async def start(self) -> None:
        """Raises OSError if the port cannot be opened."""
        self._server = web.Server(
            self.proxy.handle,
            handler_cancellation=True,
            access_log=None,
            auto_decompress=False,
            keepalive_timeout=KEEPALIVE_S,
            lingering_time=LINGERING_S,
            max_line_size=self.max_header_bytes,
            max_field_size=self.max_header_bytes,
        )
        self._runner = web.ServerRunner(self._server, shutdown_timeout=FLUSH_S)
        await self._runner.setup()
        self._site = web.TCPSite(
            self._runner, self.host, self.port, backlog=1024, ssl_context=self.tls, reuse_port=self.takes_over
        )
        await self._site.start()
        for opened in self._site._server.sockets:  # type: ignore[union-attr]
            # Set only after binding, so that only a proxy with takes_over can bind a port that is in use.
            opened.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        host, port = self._runner.addresses[0][:2]
        self.address = join_address(host, port)

    async def stop(self) -> None:
        """Shuts down gracefully, and closes the proxy. May be called again."""
        runner, self._runner = self._runner, None
        if runner is not None and self._server is not None:
            if self._site is not None and self.address:
                await self._site.stop()
                await self._drain(self._server)
            await runner.cleanup()
        await self.proxy.close()
        await asyncio.sleep(0)  # lets the event loop finish the closed transports

    async def _drain(self, server: web.Server) -> None:
        proxy = self.proxy
        proxy.is_stopping = True
        deadline = asyncio.get_running_loop().time() + self.stop_timeout_s
        await _wait_until(lambda: not server.connections, min(self.idle_grace_s, self.stop_timeout_s))
        for connection in server.connections:
            # Not server.pre_shutdown(): it would also stop the busy ones from reading their request bodies.
            if connection not in proxy.busy_connections:
                connection.force_close()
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
