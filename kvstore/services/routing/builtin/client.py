"""Serves a client's connection: one request after another, so that pipelined requests are answered in order."""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from kvstore.services.routing.builtin.connection import Connection
from kvstore.services.routing.builtin.exchange import Exchange
from kvstore.services.routing.builtin.headers import Peer, error_response
from kvstore.services.routing.builtin.messages import InvalidMessage, Request
from kvstore.services.routing.builtin.proxy import BuiltinProxy

KEEPALIVE_S: Final = 75.0  # closes a connection after this time without a complete request header
# Time allowed for reading the rest of a request body after the response, like nginx's lingering_timeout.
LINGERING_S: Final = 1.0

log = logging.getLogger(__name__)


class ClientConnection(Connection):
    """Runs a task that serves the connection. The task is cancelled when the client disconnects."""

    def __init__(self, proxy: BuiltinProxy, max_header_bytes: int, connections: set[Connection]) -> None:
        """The connection is a member of `connections` while it is open."""
        super().__init__()
        self._proxy = proxy
        self._max_header_bytes = max_header_bytes
        self._connections = connections

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._connections.add(self)
        self.on_end = self._loop.create_task(self._run()).cancel

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._connections.discard(self)

    async def _run(self) -> None:
        try:
            if not await self._serve() or self.buffer:
                await self._linger()
        except OSError:
            pass  # the client has disconnected or timed out
        except Exception:
            log.exception("cannot serve a request")
        finally:
            self.close(self._proxy.options.timeouts.read_s)

    async def _serve(self) -> bool:
        """Serves requests until the connection must be closed. Returns whether the last one was read completely."""
        proxy, options = self._proxy, self._proxy.options
        address = self.transport.get_extra_info("peername")
        ip = address[0] if address else "unknown"
        scheme = b"https" if self.transport.get_extra_info("sslcontext") else b"http"
        peer = Peer(ip, scheme, ip in options.trusted)
        while True:
            request = Request(self)
            self.set_timeout(KEEPALIVE_S)
            try:
                await request.read_head(self._max_header_bytes)
            except InvalidMessage as error:
                self.write(error_response(request, 400, f"invalid request: {error}", keeps_alive=False))
                return False
            exchange = Exchange(request, peer, options.timeouts.read_s, lambda: proxy.is_stopping)
            await proxy.handle(exchange)
            self.write(exchange.buffered_response)
            if not exchange.keeps_alive:
                return request.is_complete
            await self.drain(options.timeouts.read_s)

    async def _linger(self) -> None:
        """Discards input for a while. Closing with unread input resets the connection, which can destroy the
        response before the client has read it."""
        if not self.transport.is_closing() and self.transport.can_write_eof():
            self.transport.write_eof()
        self.set_timeout(LINGERING_S)
        while await self.receive():
            self.buffer.clear()
