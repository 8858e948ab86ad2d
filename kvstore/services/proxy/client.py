"""Serves a client's connection: one request after another, so that pipelined requests are answered in order."""

import asyncio
import functools
import logging
import math
from collections.abc import Callable
from typing import Final

from kvstore.services.proxy.clients import Client
from kvstore.services.proxy.connection import Connection
from kvstore.services.proxy.exchange import Exchange
from kvstore.services.proxy.headers import Peer
from kvstore.services.proxy.messages import InvalidMessage, Request
from kvstore.services.proxy.proxy import BuiltinProxy

KEEPALIVE_S: Final = 75.0  # closes a connection after this time without a complete request header
LINGERING_S: Final = 5.0  # idle time after which a rejected upload is closed (nginx: lingering_timeout)
FIRST_REQUEST_S: Final = 4.0  # a new connection is not idle for this time, because a request should follow
PROBE_S: Final = 0.5  # the time between two probes of a client that has closed its sending side
_RESPONSE_START: Final = b"HTTP/1."

log = logging.getLogger(__name__)


class ClientConnection(Connection):
    """Runs a task that serves the connection. The task is cancelled when the client disconnects.

    A client that closes only its sending side still expects a response, but looks like one that has disconnected until
    the proxy writes to it. While such a client waits, the proxy therefore probes it by sending "HTTP/1.", the start of
    every response, one byte at a time.
    """

    def __init__(self, proxy: BuiltinProxy, max_header_bytes: int) -> None:
        super().__init__()
        self.scheme = b"http"
        self.accepted_at = self._loop.time()
        self.head_timeout_s = KEEPALIVE_S
        self.awaits_proxy_header = False  # whether the input begins with an unread PROXY protocol header
        self._proxy = proxy
        self._max_header_bytes = max_header_bytes
        self._client: Client | None = None  # None if the connection was rejected
        self._task: asyncio.Task[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        address = transport.get_extra_info("peername")
        ip: str = address[0] if address else "unknown"
        client = self._client = self._proxy.admit(self, ip)
        if client is None:
            self.abort()
        elif ip in self._proxy.options.balancers:
            self.awaits_proxy_header = True
            self._task = self._loop.create_task(self._run_balanced(client, ip))
        else:
            self._task = self._loop.create_task(self._run(client, Peer(ip, self.scheme, client.is_trusted)))

    def eof_received(self) -> bool:
        self.end(None)
        has_request = bool(self.buffer) or self in self._proxy.busy_connections
        # A client that half-closes does so right after its request, so a later EOF means a disconnect.
        is_late = self._loop.time() > self.streaming_since + PROBE_S
        if not has_request or is_late or self.scheme == b"https":
            self._cancel()
            return False
        self._loop.call_later(PROBE_S, self._probe)
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        if self._client is not None:
            self._proxy.release(self, self._client)
        self._cancel()
        self.buffer.clear()  # the garbage collector may free this object much later

    def idle_s(self, now: float) -> float:
        if self.buffer or self.message_bytes or self in self._proxy.busy_connections or self.unsent_bytes():
            return 0.0
        waiting_since = self._deadline - self.head_timeout_s
        return max(now - waiting_since - (0.0 if self.has_responded else FIRST_REQUEST_S), 0.0)

    def _cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()
            self._task = None

    def _probe(self) -> None:
        """Sends one byte. A client that has disconnected responds with a reset, which makes the next write fail."""
        is_waiting = self in self._proxy.busy_connections and self.streaming_since == math.inf
        if is_waiting and self.sent_ahead < len(_RESPONSE_START) and not self.transport.is_closing():
            self.send([_RESPONSE_START[self.sent_ahead : self.sent_ahead + 1]])
            self.sent_ahead += 1
            self._loop.call_later(PROBE_S, self._probe)

    async def _run_balanced(self, balancer: Client, balancer_ip: str) -> None:
        """Serves a connection from a load balancer as that of the client that its PROXY protocol header names."""
        ip = await self._read_proxy_header(balancer_ip)
        if ip is None or self.is_broken():
            self.abort()
            return
        self._proxy.release(self, balancer)
        client = self._client = self._proxy.admit(self, ip or balancer_ip)
        if client is None:
            self.abort()
            return
        # A TCP load balancer passes on its clients' headers, so it is not trusted even if it is in --trust.
        is_trusted = client.is_trusted and (ip or balancer_ip) not in self._proxy.options.balancers
        self.awaits_proxy_header = False
        if self.buffer:  # This input has not been decrypted yet.
            self.data_received(bytes(self.take(len(self.buffer))))
        await self._run(client, Peer(ip or balancer_ip, self.scheme, is_trusted, hides_client=not ip))

    async def _read_proxy_header(self, balancer_ip: str) -> str | None:
        """Returns the result of take_header(), or None if the connection must be closed."""
        # The library takes memory, which most proxies do not need.
        from kvstore.services.proxy.proxy_protocol import take_header

        self.set_timeout(self.head_timeout_s)
        try:
            while True:
                ip = take_header(self.buffer)
                if ip is not None or not await self.receive():
                    return ip
        except ValueError as error:
            self._proxy.clients.warn(f"closing a connection from {balancer_ip}: {error}")
        except OSError:
            pass  # the load balancer has disconnected or timed out
        return None

    async def _run(self, client: Client, peer: Peer) -> None:
        try:
            if not await self._serve(client, peer) or self.buffer:
                await self._linger(client)
        except OSError:
            pass  # the client has disconnected or timed out
        except Exception:
            log.exception("cannot serve a request")
        finally:
            self.close(self._proxy.options.timeouts.read_s)

    async def _serve(self, client: Client, peer: Peer) -> bool:
        """Serves requests until the connection must be closed. Returns whether the last one was read completely."""
        self.set_timeout(self.head_timeout_s)
        return await self._serve_http1(client, peer)

    async def _serve_http1(self, client: Client, peer: Peer) -> bool:
        """The caller sets the deadline of the first request."""
        may_idle = functools.partial(self._proxy.may_idle, client)
        while True:
            request = Request(self)
            if not await self._respond(request, client, peer, may_idle):
                return request.is_complete
            try:
                await self.drain(self._proxy.options.timeouts.read_s)
            except TimeoutError:
                self.abort()
                raise
            # Yield, because pipelined requests that the proxy answers itself would block the event loop.
            if self.buffer:
                await asyncio.sleep(0)
            self.set_timeout(self.head_timeout_s)

    async def _respond(
        self, request: Request, client: Client, peer: Peer, may_idle: Callable[[], bool]
    ) -> bool:
        """Reads and answers one request, and returns whether the connection can carry another. The bodies are freed
        on return, so an idle connection does not hold them."""
        try:
            await request.read_head(self._max_header_bytes)
        except InvalidMessage as error:
            request.is_complete = False
            exchange = Exchange(request, peer, self._proxy.options.timeouts.read_s, may_idle)
            self._proxy.reject(exchange, 400, f"invalid request: {error}")
            self.write(exchange.buffered_response)
            return False
        exchange = Exchange(request, peer, self._proxy.options.timeouts.read_s, may_idle)
        await self._proxy.handle(exchange, client)
        self.write(exchange.buffered_response)
        self.has_responded = True
        return exchange.keeps_alive

    async def _linger(self, client: Client) -> None:
        """Discards input while the client keeps sending. Closing with unread input resets the connection, and many
        clients read the response only after they have sent the entire body."""
        self.write_eof()
        deadline = self._loop.time() + self._proxy.options.timeouts.read_s
        self.set_timeout(LINGERING_S)
        while await self.receive() and self._loop.time() < deadline:
            self.buffer.clear()
            if self._proxy.may_idle(client):
                self.set_timeout(LINGERING_S)
