"""The keep-alive connections to one instance.

A host that loses power resets no connection, so its requests would wait for their timeout. The pool therefore probes
silent connections with TCP keepalive. The instance's kernel answers the probes, so an instance that is slow, paused or
draining keeps its requests. This requires Linux.
"""

import asyncio
import contextlib
import fcntl
import os
import socket
import struct
import termios
from collections.abc import Callable
from typing import Final

from kvstore.catalog.instance import split_address
from kvstore.client.transport.liveness import unanswered_count
from kvstore.services.proxy.connection import READ_AHEAD_BYTES, Connection

# Common servers close idle connections after 5 s. The pool closes them earlier, so that no request is sent on a
# connection that the server is about to close.
KEEPALIVE_S: Final = 4.0
FRESH_S: Final = 0.75
"""The longest idle time of a connection that carries a request that cannot be repeated. Some servers close idle
connections after only 1 or 2 s, and gunicorn does so without announcing it in a Keep-Alive header."""
PRIVATE_KEEPALIVE_S: Final = 60.0  # longer, because the client must log in again on a new connection
PROBE_S: Final = 1  # the interval of checks and probes; TCP counts it in whole seconds
UNLISTED_PROBES: Final = 3
"""The unanswered probes or retransmissions after which the host of an instance that has left the store counts as
dead."""
LISTED_PROBES: Final = 5
"""The same limit for an instance that is still listed, as all are while the proxy cannot reach the store."""
_PROBE_OPTIONS: Final[list[tuple[int, int]]] = [
    (getattr(socket, name), value)
    # The pool must give up before the kernel, whose timeout would look like that of a slow instance.
    for name, value in (("TCP_KEEPIDLE", PROBE_S), ("TCP_KEEPINTVL", PROBE_S), ("TCP_KEEPCNT", 60))
    if hasattr(socket, name)
]
_TCP_INFO: Final = struct.Struct("=B119xQ")  # tcpi_state and tcpi_bytes_acked of Linux's struct tcp_info
_TCP_INFO_OPTION: Final[int] = getattr(socket, "TCP_INFO", 0)  # macOS lacks it.
_IS_LINUX: Final = os.uname().sysname == "Linux"
_TCP_CLOSE: Final = 7  # the state after a reset

idle_connections: Final[set[Connection]] = set()
"""The connections in all pools. They count toward the process's limit on open files."""


class InstanceConnection(Connection):
    """A connection that still delivers the response after a write has failed.

    An instance that rejects an upload responds and closes its socket, which resets the connection. If a write detects
    the reset first, the event loop closes the socket without reading the response."""

    def __init__(self) -> None:
        super().__init__()
        self.is_undelivered = (
            False  # whether the connection provably ended before the current request arrived
        )
        self._sent_before = 0  # the bytes of earlier exchanges
        self._received_before = 0
        self.is_host_dead = False
        self.is_private = False  # whether a client has logged in on this connection
        self._received_at_check = -1
        self._is_probed = False

    def check_host(self, is_listed: bool) -> None:
        """Aborts the connection if the instance's host no longer acknowledges anything. Call it every PROBE_S. Once a
        listed instance has begun a response, such as a WebSocket, the connection may outlast a network outage."""
        is_silent = self.received_bytes == self._received_at_check
        self._received_at_check = self.received_bytes
        needs_probes = is_silent and not self.is_pooled and not (is_listed and self.has_response())
        if not (needs_probes or self._is_probed) or self.transport.is_closing():
            return
        sock = self.transport.get_extra_info("socket")
        if needs_probes != self._is_probed:
            self._is_probed = needs_probes
            with contextlib.suppress(OSError):
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, int(needs_probes))
                for option, value in _PROBE_OPTIONS:
                    sock.setsockopt(socket.IPPROTO_TCP, option, value)
        if needs_probes and unanswered_count(sock) >= (LISTED_PROBES if is_listed else UNLISTED_PROBES):
            self.is_host_dead = True
            self.end(ConnectionAbortedError("the instance's host does not respond"))
            self.abort()

    def finish_exchange(self) -> None:
        self._sent_before, self._received_before = self.sent_bytes, self.received_bytes

    def is_fresh(self) -> bool:
        """Returns whether a shared connection entered the pool within the last FRESH_S."""
        return self._loop.time() < self._deadline - KEEPALIVE_S + FRESH_S

    def has_response(self) -> bool:
        """Returns whether any byte of the current response has arrived."""
        return self.received_bytes != self._received_before

    def eof_received(self) -> bool:
        self.end(None)
        self.is_undelivered = self._has_missed_request(True)
        return False

    def _has_missed_request(self, has_fin: bool) -> bool:
        """Returns whether nothing was sent, or the instance closed its socket first and then rejected the request.

        A FIN acknowledges all that arrived before it. A reset alone proves nothing, because the instance may have read
        the request while its acknowledgment was delayed."""
        if self.has_response():
            return False
        if self.sent_bytes == self._sent_before:
            return True
        sock = self.transport.get_extra_info("socket")
        if sock is None or not _IS_LINUX:
            return False
        try:
            state, acknowledged = _TCP_INFO.unpack(
                sock.getsockopt(socket.IPPROTO_TCP, _TCP_INFO_OPTION, _TCP_INFO.size)
            )
            has_sent = any(fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, bytes(4)))
        except OSError, ValueError, struct.error:
            return False
        # The SYN counts as one byte.
        return bool(state == _TCP_CLOSE and acknowledged == self._sent_before + 1) and (
            has_fin or not has_sent
        )

    def connection_lost(self, exc: Exception | None) -> None:
        if isinstance(exc, ConnectionError) and not self.is_ended:
            with contextlib.suppress(OSError):
                while data := os.read(self.transport.get_extra_info("socket").fileno(), READ_AHEAD_BYTES):
                    self.buffer += data
                    self.received_bytes += len(data)
            self.is_undelivered = self._has_missed_request(isinstance(exc, BrokenPipeError))
        # EPIPE means that the instance had ended its response in an orderly way before the reset.
        super().connection_lost(None if isinstance(exc, BrokenPipeError) else exc)


class _ConnectTimer:
    """Expires a timeout after the first interval at whose end `may_wait` does not allow another."""

    def __init__(
        self, timeout: asyncio.Timeout, interval_s: float, may_wait: Callable[[float], bool] | None
    ) -> None:
        self._timeout = timeout
        self._interval_s = interval_s
        self._may_wait = may_wait
        self._loop = asyncio.get_running_loop()
        self._started_at = self._loop.time()
        self.handle = self._loop.call_later(interval_s, self._check)

    def _check(self) -> None:
        now = self._loop.time()
        if self._may_wait is not None and self._may_wait(now - self._started_at):
            self.handle = self._loop.call_later(self._interval_s, self._check)
        else:
            self._timeout.reschedule(now)


class Pool:
    """Holds idle connections. A connection leaves the pool when it expires, is closed or receives any data."""

    def __init__(self, address: str, connect_s: float) -> None:
        self._address = address
        self._connect_s = connect_s
        self._idle: dict[InstanceConnection, None] = {}  # in the order of their last use
        self._private: set[Connection] = set()  # idle, and each reserved for one client
        self._open: set[InstanceConnection] = set()  # idle or in use
        self._is_check_scheduled = False
        self.is_listed = True  # False once the instance has left the store

    def take(self, is_repeatable: bool = True) -> InstanceConnection | None:
        """Returns the most recently used connection, or None if none suits the request."""
        if not self._idle:
            return None
        connection, _ = self._idle.popitem()
        if not is_repeatable and not connection.is_fresh():
            connection.abort()  # A new connection replaces this one.
            return None
        connection.is_pooled = False
        idle_connections.discard(connection)
        return connection

    def take_private(self, client: Connection) -> InstanceConnection | None:
        """Returns the connection on which a client has logged in, or None if this pool has none."""
        connection = client.private_connection
        if not isinstance(connection, InstanceConnection) or connection not in self._private:
            return None
        client.private_connection = None
        self._private.remove(connection)
        connection.is_pooled = False
        idle_connections.discard(connection)
        return connection

    async def connect(self, may_wait: Callable[[float], bool] | None = None) -> InstanceConnection:
        """Opens a new connection. Raises OSError, such as TimeoutError. Whenever the connect timeout passes,
        `may_wait` gets the seconds waited so far, and returns whether the attempt continues."""
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(None) as timeout:
            timer = _ConnectTimer(timeout, self._connect_s, may_wait)
            try:
                _, connection = await loop.create_connection(
                    InstanceConnection, *split_address(self._address)
                )
            finally:
                timer.handle.cancel()
        connection.on_end = lambda: self._remove(connection)
        if _IS_LINUX and not connection.is_ended:
            self._open.add(connection)
            self._schedule_check()
        return connection

    def _schedule_check(self) -> None:
        if self._open and not self._is_check_scheduled:
            self._is_check_scheduled = True
            asyncio.get_running_loop().call_later(PROBE_S, self._check_host)

    def _check_host(self) -> None:
        self._is_check_scheduled = False
        self._schedule_check()
        for connection in list(self._open):
            if connection.is_ended:
                self._open.discard(connection)
            else:
                connection.check_host(self.is_listed)

    def _remove(self, connection: InstanceConnection) -> None:
        self._open.discard(connection)
        self._idle.pop(connection, None)
        self._private.discard(connection)
        idle_connections.discard(connection)

    def give_back(self, connection: InstanceConnection, owner: Connection | None = None) -> None:
        """Keeps a connection after a complete exchange, unless it has bytes left in either direction. A connection
        with an `owner` is reserved for that client, and replaces the one that the client had."""
        if connection.is_ended or connection.buffer or connection.unsent_bytes():
            connection.abort()
        else:
            connection.finish_exchange()
            connection.is_pooled = True
            connection.resume_reading()  # so that surplus bytes are noticed
            if owner is None:
                connection.set_timeout(KEEPALIVE_S)
                self._idle[connection] = None
            else:
                if owner.private_connection is not None:
                    owner.private_connection.abort()
                owner.private_connection, connection.is_private = connection, True
                connection.set_timeout(PRIVATE_KEEPALIVE_S)
                self._private.add(connection)
            idle_connections.add(connection)

    def close(self) -> None:
        """Closes the idle connections."""
        for connection in self._private.union(self._idle):
            connection.abort()
