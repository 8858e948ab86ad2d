"""The builtin proxy's ports, and its graceful shutdown.

A standalone proxy closes its ports first, because another proxy or a load balancer takes the new connections:

stop() ─► no new connections ─► idle_grace_s: an idle connection may send one more request, and is then closed
       ─► idle connections are closed, except new ones (FIRST_REQUEST_S) ─► requests and websockets finish
       ─► stop_timeout_s after stop() was called: websockets get close code 1001, requests are cut off

With a supervisor's sockets, no process accepts until this one has exited, so the proxy closes its ports last:

stop() ─► earlier requests finish ─► a moment without requests, if there is one soon ─► no new connections
       ─► event streams and websockets are ended, and the latest requests finish

In both cases, a request has finished when the client has received the response.
"""

import asyncio
import contextlib
import logging
import resource
import socket
import ssl
from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass, field

from kvstore.catalog.instance import join_address
from kvstore.services.proxy.client import ClientConnection
from kvstore.services.proxy.connection import Connection
from kvstore.services.proxy.proxy import BuiltinProxy
from kvstore.services.proxy.shared_port import SharedPort
from kvstore.services.proxy.tls import TlsConnection
from kvstore.services.proxy.tunnel import CLOSE_TIMEOUT_S
from kvstore.shared.system.listening import BACKLOG

POLL_S = 0.01
IDLE_GRACE_S = 0.25
ROUND_TRIP_S = 1.0  # how long unfinished TCP handshakes are awaited once new ones go to another proxy
FIRST_REQUEST_S = 3.0
"""The seconds from its acceptance for which a stopping proxy awaits a connection's first request, which clients do not
retry. A TLS handshake takes up to two round trips, and a lost packet adds about a second."""
FLUSH_S = 0.5  # time allowed for flushing completed responses
LAST_REQUESTS_S = 1.0  # the end of the stop timeout, which is reserved for the connections accepted last
LARGE_BLOCK_BYTES = 2 << 20  # glibc then keeps up to twice this much freed memory
RESERVED_FILES = 32  # descriptors for the store's connections, the status port, the log and the event loop
ACCEPTS_PER_ITERATION = 8
"""The connections per socket that one iteration of the event loop can accept. libuv accepts one per descriptor, so the
socket is duplicated. Otherwise, a busy proxy with iterations of 5 ms would admit only 200 clients per second.
The number is small, because a connection that arrives alone costs a failed accept() on each duplicate."""
FILES_PER_DUPLICATE = 256  # With a low limit on open files, connections need the descriptors more.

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
    is_supervised: bool = False  # whether the sockets belong to a supervisor
    takes_over: bool = False  # whether another proxy may have been listening on the ports first
    address: str = ""  # HOST:PORT of the first socket, set by start()
    _servers: list[asyncio.Server] = field(default_factory=list)
    _ports: list[SharedPort] = field(default_factory=list)

    async def start(
        self,
        sockets: Sequence[socket.socket],
        plain_sockets: Sequence[socket.socket] = (),
        *,
        defer: bool = False,
    ) -> None:
        """Starts accepting connections on listening sockets. `plain_sockets` do not use `tls`. With `defer`, the
        connections to `sockets` wait in the kernel until accept() is called."""
        self.proxy.max_descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)[0] - RESERVED_FILES
        self.proxy.clients.max_memory_bytes = self.max_memory_bytes
        # Freeing a large block raises glibc's thresholds for returning memory to the kernel (see mallopt(3)).
        # Otherwise the buffers of every large response are returned and faulted in again.
        bytes(LARGE_BLOCK_BYTES)
        self.address, *others = (
            join_address(*sock.getsockname()[:2]) for sock in (*sockets, *plain_sockets[1:])
        )
        for sock in (*sockets, *plain_sockets):
            self.proxy.options.own_ports.add(sock)
        if defer:
            for sock in sockets:
                sock.listen(BACKLOG)
        else:
            await self.accept(sockets)
        for sock in plain_sockets:
            await self._accept_on(sock, None)
        if others:
            log.info("also serving %s", ", ".join(others))

    async def accept(self, sockets: Sequence[socket.socket]) -> None:
        """Starts accepting connections on the sockets that start() has deferred."""
        for sock in sockets:
            await self._accept_on(sock, self.tls)

    async def _accept_on(self, sock: socket.socket, tls: ssl.SSLContext | None) -> None:
        def accept() -> ClientConnection:
            if tls is None:
                connection = ClientConnection(self.proxy, self.max_header_bytes)
            else:
                connection = TlsConnection(self.proxy, self.max_header_bytes, tls)
            connection.awaits_delivery = self.proxy.is_stopping
            return connection

        if self.stop_timeout_s:
            self._ports.append(SharedPort(sock, self.takes_over))
        loop = asyncio.get_running_loop()
        duplicate_count = min(ACCEPTS_PER_ITERATION - 1, self.proxy.max_descriptors // FILES_PER_DUPLICATE)
        self.proxy.max_descriptors -= max(duplicate_count, 0)
        for descriptor in (sock, *(sock.dup() for _ in range(duplicate_count))):
            self._servers.append(await loop.create_server(accept, sock=descriptor, backlog=BACKLOG))

    async def stop(self) -> None:
        """Shuts down gracefully, and closes the proxy. May be called again."""
        servers, self._servers = self._servers, []
        if servers:
            self.proxy.is_stopping = True
            for connection in self.proxy.connections:
                connection.awaits_delivery = True
            await (self._drain_accepting(servers) if self.is_supervised else self._drain(servers))
            for connection in list(self.proxy.connections):
                connection.abort()
            await _wait_until(lambda: not self.proxy.connections and not self.proxy.busy_connections, FLUSH_S)
        self.proxy.close()
        await asyncio.sleep(0)  # lets the event loop finish the closed transports

    def _close_idle(self, spared: Set[Connection] = frozenset()) -> None:
        for connection in self.proxy.connections - self.proxy.busy_connections - spared:
            if connection.streams() or (connection.awaits_delivery and connection.is_delivering()):
                connection.retire()
            else:
                connection.awaits_delivery = (
                    False  # A client that has vanished never acknowledges close_notify.
                )
                connection.close(self.stop_timeout_s + FLUSH_S)

    async def _drain_accepting(self, servers: Sequence[asyncio.Server]) -> None:
        proxy, now = self.proxy, asyncio.get_running_loop().time
        deadline = now() + self.stop_timeout_s
        accept_until = deadline - min(LAST_REQUESTS_S, self.stop_timeout_s / 2)
        earlier = set(proxy.connections)
        await _wait_until(lambda: not proxy.connections, min(self.idle_grace_s, accept_until - now()))
        await _wait_until(
            lambda: not any(map(self._is_awaited, earlier & proxy.connections)), accept_until - now()
        )
        await _wait_until(
            lambda: not any(map(self._is_awaited, proxy.connections)), (accept_until - now()) / 2
        )
        for server in servers:
            server.close()
        proxy.held.close()
        silent_until = now() + LAST_REQUESTS_S

        def is_finished() -> bool:
            for connection in proxy.connections:
                if connection.has_responded:
                    connection.retire()
                for stream in connection.streams() or [connection]:
                    if stream.end_stream is not None:
                        stream.awaits_delivery = False  # A vanished client must not lengthen the outage.
                        stream.end_stream()
            # Browsers open spare connections that may never carry a request.
            return not any(map(self._has_request, proxy.connections)) and (
                now() >= silent_until or not any(map(self._is_awaited, proxy.connections - earlier))
            )

        await asyncio.sleep(POLL_S)  # The event loop registers an accepted connection in a later iteration.
        await _wait_until(is_finished, deadline - now())
        self._close_idle()
        await _wait_until(lambda: not proxy.connections, min(self.idle_grace_s, deadline - now()))

    def _has_request(self, connection: Connection) -> bool:
        """Returns whether a request that will finish is being received, processed or answered."""
        return connection.end_stream is None and (
            connection in self.proxy.busy_connections
            or bool(connection.buffer or connection.message_bytes or connection.unsent_bytes())
            or (connection.awaits_delivery and connection.is_delivering())
        )

    def _is_awaited(self, connection: Connection) -> bool:
        """Returns whether closing a connection would fail a request. Clients retry only on a reused connection."""
        return self._has_request(connection) or (
            connection.end_stream is None and not connection.has_responded
        )

    async def _close_ports(self, servers: Sequence[asyncio.Server]) -> None:
        """Stops accepting. If another proxy shares a port, the connections that have chosen this one are accepted."""
        with contextlib.ExitStack() as diversions:
            diverted = [port for port in self._ports if diversions.enter_context(port.diverted())]
            if diverted:
                has_handshakes = await asyncio.to_thread(any, map(SharedPort.has_handshakes, diverted))
                await asyncio.sleep(min(ROUND_TRIP_S, self.stop_timeout_s / 2) if has_handshakes else POLL_S)
        for server in servers:
            server.close()
        if diverted:  # The event loop registers an accepted connection in a later iteration.
            await asyncio.sleep(POLL_S)

    async def _drain(self, servers: Sequence[asyncio.Server]) -> None:
        proxy = self.proxy
        deadline = asyncio.get_running_loop().time() + self.stop_timeout_s
        await self._close_ports(servers)
        await _wait_until(lambda: not self.proxy.connections, min(self.idle_grace_s, self.stop_timeout_s))
        new_connections = set(filter(_is_new, proxy.connections))
        self._close_idle(spared=new_connections)
        left_s = deadline - asyncio.get_running_loop().time()

        def is_finished() -> bool:
            if proxy.busy_connections or any(map(_is_new, new_connections & proxy.connections)):
                return False
            return not any(connection.is_delivering() for connection in proxy.connections)

        if not await _wait_until(is_finished, left_s):
            proxy.held.close()
            for upstream in proxy.upstreams:
                upstream.close_websockets()
            await _wait_until(
                lambda: not any(upstream.websockets for upstream in proxy.upstreams),
                CLOSE_TIMEOUT_S + FLUSH_S,
            )
        self._close_idle()
        await _wait_until(lambda: not proxy.connections, FLUSH_S)


def _is_new(connection: Connection) -> bool:
    """Returns whether a connection's first request may be on its way."""
    return (
        isinstance(connection, ClientConnection)
        and not connection.has_responded
        and asyncio.get_running_loop().time() < connection.accepted_at + FIRST_REQUEST_S
    )


async def _wait_until(condition: Callable[[], bool], timeout_s: float) -> bool:
    """Returns False if the condition is not met within the time."""
    deadline = asyncio.get_running_loop().time() + timeout_s
    while not condition():
        if asyncio.get_running_loop().time() >= deadline:
            return False
        await asyncio.sleep(POLL_S)
    return True
