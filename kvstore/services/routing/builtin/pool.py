"""The keep-alive connections to one instance."""

from __future__ import annotations

import asyncio
from typing import Final

from kvstore.services.routing.builtin.connection import Connection
from kvstore.shared.instance import split_address

# Common servers close idle connections after 5 s, which must not race with a request.
KEEPALIVE_S: Final = 4.0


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
        return connection

    async def connect(self) -> Connection:
        """Opens a new connection. Raises OSError, such as TimeoutError."""
        async with asyncio.timeout(self._connect_s):
            loop = asyncio.get_running_loop()
            _, connection = await loop.create_connection(Connection, *split_address(self._address))
        connection.on_end = lambda: self._idle.pop(connection, None)
        return connection

    def give_back(self, connection: Connection) -> None:
        """Keeps a connection after a complete exchange, unless it has bytes left in either direction."""
        if connection.is_ended or connection.buffer or connection.transport.get_write_buffer_size():
            connection.abort()
        else:
            connection.is_pooled = True
            connection.resume_reading()  # so that surplus bytes are noticed
            connection.set_timeout(KEEPALIVE_S)
            self._idle[connection] = None

    def close(self) -> None:
        """Closes the idle connections."""
        for connection in list(self._idle):
            connection.abort()
