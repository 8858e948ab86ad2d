"""The keep-alive connections to one instance."""

from __future__ import annotations

import asyncio
import contextlib
import os
from typing import Final

from kvstore.services.routing.builtin.connection import READ_AHEAD_BYTES, Connection
from kvstore.shared.instance import split_address

# Common servers close idle connections after 5 s. The pool closes them earlier, so that no request is sent on a
# connection that the server is about to close.
KEEPALIVE_S: Final = 4.0

idle_connections: Final[set[Connection]] = set()
"""The connections in all pools. They count toward the process's limit on open files."""


class InstanceConnection(Connection):
    """A connection that still delivers the response after a write has failed.

    An instance that rejects an upload responds and closes its socket, which resets the connection. If a write detects
    the reset first, the event loop closes the socket without reading the response."""

    def connection_lost(self, exc: Exception | None) -> None:
        if isinstance(exc, ConnectionError) and not self.is_ended:
            with contextlib.suppress(OSError):
                while data := os.read(self.transport.get_extra_info("socket").fileno(), READ_AHEAD_BYTES):
                    self.buffer += data
                    self.received_bytes += len(data)
        # EPIPE means that the instance had ended its response in an orderly way before the reset.
        super().connection_lost(None if isinstance(exc, BrokenPipeError) else exc)


class Pool:
    """Holds idle connections. A connection leaves the pool when it expires, is closed or receives any data."""

    def __init__(self, address: str, connect_s: float) -> None:
        self._address = address
        self._connect_s = connect_s
        self._idle: dict[Connection, None] = {}  # in the order of their last use

    def take(self) -> Connection | None:
        """Returns the most recently used connection, or None if none is idle."""
        if not self._idle:
            return None
        connection, _ = self._idle.popitem()
        connection.is_pooled = False
        idle_connections.discard(connection)
        return connection

    async def connect(self) -> Connection:
        """Opens a new connection. Raises OSError, such as TimeoutError."""
        async with asyncio.timeout(self._connect_s):
            loop = asyncio.get_running_loop()
            _, connection = await loop.create_connection(InstanceConnection, *split_address(self._address))
        connection.on_end = lambda: self._remove(connection)
        return connection

    def _remove(self, connection: Connection) -> None:
        self._idle.pop(connection, None)
        idle_connections.discard(connection)

    def give_back(self, connection: Connection) -> None:
        """Keeps a connection after a complete exchange, unless it has bytes left in either direction."""
        if connection.is_ended or connection.buffer or connection.unsent_bytes():
            connection.abort()
        else:
            connection.is_pooled = True
            connection.resume_reading()  # so that surplus bytes are noticed
            connection.set_timeout(KEEPALIVE_S)
            self._idle[connection] = None
            idle_connections.add(connection)

    def close(self) -> None:
        """Closes the idle connections."""
        for connection in list(self._idle):
            connection.abort()
