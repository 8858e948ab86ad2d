"""Forwards one request to an instance and its response to the client, with limited buffering.

Bodies that are longer than BUFFER_BYTES or of unknown length are streamed in both directions, and a slow reader makes
the sender wait. Other bodies are buffered:

- A buffered request body can be sent again, to another instance. A streamed body cannot, once a part has been sent.
- A buffered response reaches the client completely or not at all. If the instance fails during a streamed response,
  the client's connection is aborted, so that the client notices that the response is incomplete.

HTTP/2 also streams a short response if it does not fit into the memory budget of its connection.

A streamed response is compressed as it arrives, and nothing is held back. Other requests get a turn after every
BUFFER_BYTES, so a large response blocks the event loop no longer than a buffered one.

The proxy answers "Expect: 100-continue" itself, once there is an instance that takes the body. Trailers and 1xx
responses are dropped.
"""

import asyncio
import functools
import logging
import math
import socket
import time
from collections.abc import Callable
from typing import Final

from kvstore.catalog.instance import Instance
from kvstore.services.proxy.connection import Connection, progress_check_s
from kvstore.services.proxy.headers import (
    CHUNKED,
    WEBSOCKET,
    Peer,
    accepted_upgrade,
    connection_header,
    error_response,
    is_for_shared_caches,
    is_secure,
    make_private,
    names_connection_login,
    offered_upgrade,
    own_response,
    request_head,
    response_head,
    upgrade_headers,
)
from kvstore.services.proxy.messages import LAST_CHUNK, InvalidMessage, Request, Response, chunk
from kvstore.services.proxy.planned_stops import PlannedStops
from kvstore.services.proxy.pool import InstanceConnection
from kvstore.services.proxy.retry import IDEMPOTENT_METHODS, MAX_DELIVERIES, Fault, may_retry
from kvstore.services.proxy.rewriting.added_headers import add_headers
from kvstore.services.proxy.rewriting.encoders import StreamEncoder, encode
from kvstore.services.proxy.rewriting.negotiation import Negotiation, mark_encoded
from kvstore.services.proxy.tunnel import Tunnel
from kvstore.services.proxy.upstreams import Upstream

BUFFER_BYTES: Final = 64 * 1024
MIN_UPLOAD_BYTES: Final = 1024
"""How much of a body must arrive within each timeout. A chunked body is exempt: it may be a live stream."""
CLIENT_CLOSED: Final = 499
"""The status that is logged when the client disconnects before the response is complete, as in nginx."""
_RULES_CHANGED: Final = "the access rules of the site have just changed; try again"

log = logging.getLogger(__name__)


class UpstreamFailed(Exception):
    """The instance failed before its response reached the client, so another instance may be tried."""

    def __init__(self, fault: Fault, text: str) -> None:
        super().__init__(text)
        self.fault = fault


class RequestFailed(Exception):
    """The request failed through no fault of the instance. `status` is the HTTP status to respond with."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status


class _StreamEnded(Exception):
    """The proxy is stopping, and ends an event stream."""


class Exchange:
    """A client's request and its response. forward() may be called for one instance after another until one
    responds."""

    def __init__(self, request: Request, peer: Peer, timeout_s: float, may_idle: Callable[[], bool]) -> None:
        """`timeout_s` is Timeouts.read_s, and `may_idle` returns whether the proxy keeps idle connections."""
        self.request = request
        self.peer = peer
        self.instance_id = ""  # the last instance that was tried
        self.status = CLIENT_CLOSED  # replaced when the response has ended
        self.buffered_response = b""  # sent by the caller, after the access log line is written
        self.is_own_response = False  # whether the proxy has generated `buffered_response`
        self.keeps_alive = False  # whether the client's connection can carry another request
        self.is_replayable = True  # False once a part of a streamed body has been sent
        self.route_path = b""  # the path of the matching route; set only if the service has route options
        self.cookie_header = b""  # a Set-Cookie line that is added to the instance's response
        self.hides_login = False  # whether the Authorization header is meant for the proxy
        self.is_private = False  # whether access rules apply, so that no shared cache may store the response
        self.is_broken_off = False  # whether the instance failed after its response had begun
        self.path = ""  # without the query; set when the request is resolved
        self.service = ""  # the service of the request's route at its last resolution, if there is one
        self.counted_service = ""  # the service that has counted the request, which may be routed repeatedly
        self.deliveries: tuple[Instance, ...] = ()  # the targets of failed attempts that may have arrived
        self.cause = ""  # why no instance has responded so far, in words for the operator
        self.streamed_at = math.inf  # the time.monotonic() at which a streamed response or a tunnel began
        # This is set once an instance is slow to accept, and outlasts attempts and holds.
        self.connect_deadline = math.inf
        self.held_since_max = math.inf  # makes a hold end by that deadline, unless --hold is longer
        self._forgiven_keys: tuple[bytes, ...] = ()
        self._negotiation: Negotiation | None = None  # None unless an instance of the route has `compress`
        self._encoded_bytes = 0  # compressed since other requests last had a turn
        self._client = request.connection
        self._consumer: Connection | None = None  # the client, if it is an HTTP/2 stream
        self._timeout_s = timeout_s
        self._instance_timeout_s = timeout_s  # for waiting on the current instance, never on the client
        self._may_idle = may_idle
        self._is_streamed = request.length is None or request.length > BUFFER_BYTES
        self._upgrade = b"" if self._is_streamed else offered_upgrade(request)
        self._upload_timer: asyncio.TimerHandle | None = None
        self._body: bytes | bytearray = b""  # the request's body, unless it is streamed
        self._received_at = 0.0  # when the request's body was complete, unless it arrived with the head
        self._is_sent = False  # whether the current instance was sent the entire request
        self._has_sent_continue = False
        self._is_waiting_for_client = False

    def reject(self, status: int, text: str) -> None:
        """Sets an error response generated by the proxy itself."""
        self.cause = self.cause or text
        self.status, self.keeps_alive = status, self._may_keep_alive()
        self.is_own_response = True
        self.buffered_response = error_response(self.request, status, text, keeps_alive=self.keeps_alive)

    def fail(self) -> None:
        """Ends the exchange after an internal error: with status 500, or by aborting a response that has begun."""
        if self._client.streaming_since != math.inf:
            self._client.abort()
        elif self.status == CLIENT_CLOSED:
            self.reject(500, "internal error in the proxy")

    def respond(self, status: int, body: bytes, headers: bytes = b"") -> None:
        """Sets a plain text response generated by the proxy itself. `headers` holds complete lines."""
        self.status, self.keeps_alive = status, self._may_keep_alive()
        self.is_own_response = True
        self.buffered_response = own_response(
            self.request, status, body, headers, keeps_alive=self.keeps_alive
        )

    def redirect(self, url: bytes) -> None:
        """Sets a permanent redirect that keeps the request's method."""
        self.respond(308, b"", b"Location: %b\r\n" % url)

    def negotiate_coding(self) -> None:
        """Lets the response be compressed if its instance has the route option. May be called again."""
        if self._negotiation is None:
            self._negotiation = Negotiation(self.request)

    def has_waited(self, seconds: float, started_at: float, now: float) -> bool:
        """Returns whether the client has waited that long for a response to begin. An upload does not count."""
        is_waiting = self.request.is_complete and self.streamed_at == math.inf
        return is_waiting and now - max(started_at, self._received_at) >= seconds

    def may_repeat(self, fault: Fault) -> bool:
        """Returns whether the request may be sent again after an attempt has failed."""
        is_safe = may_retry(fault, self.request.method, is_body_replayable=self.is_replayable)
        return is_safe and len(self.deliveries) < MAX_DELIVERIES

    def forgive(self, stops: PlannedStops) -> bool:
        """Forgets one delivery that a planned stop has ended, and returns whether there was one. Each instance is
        forgiven once, because a watchdog may restart every instance that this request hangs."""
        for position, instance in enumerate(self.deliveries):
            if stops.include(instance) and instance.key not in self._forgiven_keys:
                self._forgiven_keys += (instance.key,)
                self.deliveries = self.deliveries[:position] + self.deliveries[position + 1 :]
                return True
        return False

    async def buffer_body(self) -> None:
        """Reads the request's body unless it is streamed. Raises RequestFailed."""
        while not self._is_streamed and not self.request.is_complete:
            due_bytes = len(self._client.buffer) + MIN_UPLOAD_BYTES
            self._send_continue()
            self._client.set_timeout(self._timeout_s)
            try:
                self._body = await self.request.read_all()
                self._received_at = time.monotonic()
            except TimeoutError:
                if len(self._client.buffer) < due_bytes and not self._awaits_its_turn():
                    raise RequestFailed(408, "the body did not come in time") from None
            except InvalidMessage as error:
                raise RequestFailed(400, f"the body cannot be read: {error}") from None

    async def forward(
        self, upstream: Upstream, on_status: Callable[[int], None], may_wait: Callable[[float], bool]
    ) -> None:
        """Sends the request to an instance, and calls `on_status` with the status of its response. `may_wait` is
        passed to Pool.connect().

        Raises UpstreamFailed and RequestFailed.
        """
        checked_instance = upstream.instance
        self.instance_id = checked_instance.id
        delivered_before = len(self.deliveries)
        is_repeatable = (
            not delivered_before and self.request.method in IDEMPOTENT_METHODS and not self._is_streamed
        )
        connection = upstream.pool.take_private(self._client) or upstream.pool.take(is_repeatable)
        if connection is not None:
            try:
                return await self._forward(upstream, connection, on_status)
            except UpstreamFailed as error:
                # An instance may close an idle connection just as it is reused. That is not its failure.
                if connection.is_host_dead or connection.has_response() or not self.may_repeat(error.fault):
                    raise
        try:
            connection = await upstream.connect(may_wait)
            self.cause = ""
        except (OSError, UnicodeError) as cause:  # an invalid host name causes UnicodeError
            _check_descriptors()
            text = f"cannot connect to {upstream.instance.address}: {_error_text(cause)}"
            raise UpstreamFailed(Fault.CONNECT_FAILED, text) from cause
        is_vacant = upstream.is_vacant()
        # A repeatable request can afford one reset, so it does not wait: the application may have returned.
        if not is_repeatable and (is_vacant or (delivered_before and upstream.may_be_forwarded())):
            if await upstream.is_refused_late(connection):
                text = f"nothing listens behind the published port {upstream.instance.address}"
                raise UpstreamFailed(Fault.CONNECT_FAILED, text)
            is_vacant = False
        if upstream.instance is not checked_instance and upstream.instance.access != checked_instance.access:
            connection.abort()
            raise RequestFailed(503, _RULES_CHANGED)
        try:
            await self._forward(upstream, connection, on_status)
        except UpstreamFailed as error:
            failure = error  # Compiled tasks share the current exception, so this clause must not await.
        else:
            if is_vacant:
                upstream.end_vacancy()
            return
        # An exiting process, or its port forwarder, may accept a connection after it has closed the pooled one. It
        # exits only once, so only one of the two attempts can have reached it.
        has_broken_twice = len(self.deliveries) == delivered_before + 2
        if has_broken_twice and not await upstream.accepts_connections(may_be_forwarded=True):
            self.deliveries = self.deliveries[:-1]
        raise failure

    async def _forward(
        self, upstream: Upstream, instance: InstanceConnection, on_status: Callable[[int], None]
    ) -> None:
        """Performs the exchange on one connection, and then returns it to the pool or closes it."""
        request, is_reusable, is_endless = self.request, False, False
        announced_instance = upstream.instance
        strip = self.route_path if announced_instance.strip_prefix else b""
        timeout_ms = announced_instance.response_timeout_ms
        self._instance_timeout_s = timeout_ms / 1000 if timeout_ms else self._timeout_s
        head = request_head(
            request,
            self.peer,
            announced_instance.address,
            upgrade=self._upgrade,
            strip=strip,
            hides_login=self.hides_login,
        )
        instance.consumer = self._consumer
        instance.write(head + self._body)
        instance.set_timeout(self._instance_timeout_s)
        self._is_sent = not self._is_streamed
        upload = asyncio.create_task(self._upload(instance)) if self._is_streamed else None
        encoder: StreamEncoder | None = None
        try:
            response = Response(instance)
            await response.read_head(request.method)
            while response.status < 200 and response.status != 101:
                response = Response(instance)
                await response.read_head(request.method)
            if announced_instance.headers:  # before make_private(), which overrides them too
                add_headers(response, announced_instance.headers, is_secure(request, self.peer))
            if response.status == 101:
                protocol = accepted_upgrade(self._upgrade, response)
                if upstream.instance.access != announced_instance.access:
                    raise RequestFailed(503, _RULES_CHANGED)
                on_status(101)
                self.streamed_at = time.monotonic()
                await self._tunnel(upstream, response, protocol)
                return
            if self.is_private:
                make_private(response)
            if self.cookie_header and is_for_shared_caches(request, response):
                self.cookie_header = b""  # A cached cookie would move other clients' sessions.
            negotiation = self._negotiation
            coding = b"" if negotiation is None else negotiation.choose(response, announced_instance.compress)
            if response.length is not None and self._may_buffer(response.length):
                body = bytearray()
                while not response.is_complete:
                    instance.set_timeout(self._instance_timeout_s)
                    body += await response.read()
                on_status(response.status)  # called after the body, because reading it may fail
                self.status, self.keeps_alive = response.status, self._may_keep_alive()
                if coding and len(encoded := encode(coding, body)) < len(body):
                    mark_encoded(response, coding, len(encoded))
                    body = bytearray(encoded)
                self._set_response(response, body)
            else:
                on_status(response.status)
                self.streamed_at = time.monotonic()
                is_endless = request.method == "GET" and _is_event_stream(response)
                upstream.event_stream_count += is_endless
                if coding and StreamEncoder.is_available():
                    encoder = StreamEncoder(coding)
                    mark_encoded(response, coding, None)
                await self._stream(upstream, response, encoder)
            is_reusable = self._is_sent and response.is_complete and response.keeps_alive
        except TimeoutError as timeout:
            if self._is_waiting_for_client:
                raise RequestFailed(408, "the body did not come in time") from None
            raise UpstreamFailed(Fault.TIMEOUT, _error_text(timeout)) from timeout
        except (OSError, InvalidMessage) as error:
            fault = Fault.CONNECT_FAILED if instance.is_undelivered and self.is_replayable else Fault.RESET
            if fault is Fault.RESET:
                self.deliveries += (announced_instance,)
            raise UpstreamFailed(fault, _error_text(error)) from error
        finally:
            upstream.event_stream_count -= is_endless
            instance.relay = instance.consumer = None
            if encoder is not None:
                encoder.close()
            if upload is not None:
                upload.cancel()
                self._is_waiting_for_client = False
                if self._upload_timer is not None:
                    self._upload_timer.cancel()
            if is_reusable and not self._upgrade:
                self._give_back(upstream, instance)
            else:
                instance.close(self._timeout_s if self.status == 101 else 0.0)

    def _give_back(self, upstream: Upstream, instance: InstanceConnection) -> None:
        """Keeps a connection for reuse. If the client has logged in on the connection, no other client gets it."""
        if not instance.is_private and not names_connection_login(
            self.request.headers.get(b"authorization", b"")
        ):
            upstream.pool.give_back(instance)
        elif self.peer.is_trusted or self._client.is_ended:  # A proxy's connection carries many clients.
            instance.abort()
        else:
            upstream.pool.give_back(instance, self._client)
            self._client.private_instance_id = self.instance_id

    def _watch_upload(self, instance: Connection, delivered_before: int) -> None:
        """Schedules the next check of how much of the body the instance has received."""
        self._upload_timer = asyncio.get_running_loop().call_later(
            progress_check_s(self._instance_timeout_s), self._check_upload, instance, delivered_before
        )

    def _awaits_its_turn(self) -> bool:
        return time.monotonic() < self._client.uploads_progressed_at + self._timeout_s

    def _check_upload(self, instance: Connection, delivered_before: int) -> None:
        """Extends the instance's deadline while it receives the body, megabytes of which may wait in the kernel."""
        delivered = instance.delivered_bytes()
        if delivered != delivered_before and not self._is_waiting_for_client:
            instance.set_timeout(self._instance_timeout_s)
        elif self._is_waiting_for_client and self._awaits_its_turn():
            instance.set_timeout(self._timeout_s)
        if not self._is_sent or delivered < instance.sent_bytes:
            self._watch_upload(instance, delivered)

    async def _upload(self, instance: Connection) -> None:
        """Streams the request's body. The task that reads the response reports all errors and timeouts."""
        request = self.request
        self._send_continue()
        self._client.set_timeout(math.inf)
        self._watch_upload(instance, 0)
        # The client must send `due_bytes` more bytes by `due_at`.
        due_bytes, due_at = MIN_UPLOAD_BYTES, time.monotonic() + self._timeout_s
        try:
            while not request.is_complete:
                paused_at = time.monotonic()
                await instance.drain()
                due_at += time.monotonic() - paused_at  # a slow instance is not the client's fault
                instance.set_timeout(due_at - time.monotonic())
                self._is_waiting_for_client = True
                data = await request.read()
                self._is_waiting_for_client = False
                due_bytes -= len(data)
                if due_bytes <= 0 or request.is_chunked or self._awaits_its_turn():
                    due_bytes, due_at = MIN_UPLOAD_BYTES, time.monotonic() + self._timeout_s
                instance.set_timeout(self._instance_timeout_s)
                if data:
                    self.is_replayable = False
                    self._write_body(instance, chunk(data) if request.is_chunked else data)
            if request.is_chunked:
                instance.write(LAST_CHUNK)
            self._is_sent, self._received_at = True, time.monotonic()
            await instance.drain()
            self._client.release_upload()
        except InvalidMessage as error:
            self.is_replayable = False
            instance.end(RequestFailed(400, f"the body cannot be read: {error}"))
        except OSError:
            pass

    async def _stream(self, upstream: Upstream, response: Response, encoder: StreamEncoder | None) -> None:
        """Streams the response to the client. Any failure aborts the client's connection, and raises nothing."""
        request, client = self.request, self._client
        is_chunked = response.length is None and request.version == "1.1"
        keeps_alive = self._may_keep_alive() and (is_chunked or response.length is not None)
        framing = connection_header(request, keeps_alive) + (CHUNKED if is_chunked else b"")
        self._write_head(response, framing)
        client.streaming_since = asyncio.get_running_loop().time()
        if encoder is None:
            response.connection.relay = functools.partial(self._relay, response, is_chunked)
        if _is_event_stream(response):
            client.end_stream = functools.partial(response.connection.end, _StreamEnded())
        while not response.is_complete:
            try:
                await client.drain(self._timeout_s)
            except OSError:
                return client.abort()
            response.connection.set_timeout(self._instance_timeout_s)
            try:
                data = await response.read()
                if encoder is not None:
                    await self._write_encoded(encoder, data, response.is_complete, is_chunked)
                elif data:
                    client.write(chunk(data) if is_chunked else data)
                data = b""  # This copy would stay in memory while the client is slow.
            except _StreamEnded:  # The client discards an incomplete event, and reconnects.
                keeps_alive = False
                break
            except (OSError, InvalidMessage, RequestFailed) as error:
                if isinstance(error, TimeoutError) and self._may_pause(upstream, response):
                    client.probe_peer()  # No data would reveal that either side has vanished.
                    response.connection.probe_peer()
                    continue
                log.warning("%s failed in the middle of a response: %s", self.instance_id, _error_text(error))
                self.status = response.status
                if self._is_instance_at_fault(upstream, response, error):
                    self.is_broken_off, self.cause = True, f"the response of {upstream.place} broke off"
                return client.abort()
        if is_chunked:
            client.write(LAST_CHUNK)
        client.streaming_since, client.end_stream = math.inf, None
        self.status, self.keeps_alive = response.status, keeps_alive

    async def _write_encoded(
        self, encoder: StreamEncoder, data: bytes | bytearray, is_last: bool, is_chunked: bool
    ) -> None:
        """Compresses and writes a part of the response's body, as soon as this task waits for anything. Compressing
        each small chunk by itself would make the body larger. The last part may be empty."""
        for start in range(0, len(data), BUFFER_BYTES):
            part = data[start : start + BUFFER_BYTES]
            self._encoded_bytes += len(part)
            if self._encoded_bytes > BUFFER_BYTES:
                self._encoded_bytes = len(part)
                await asyncio.sleep(0)
            if not encoder.pending:
                asyncio.get_running_loop().call_soon(self._flush_encoder, encoder, False, is_chunked)
            encoder.pending += part
        if is_last:
            self._flush_encoder(encoder, True, is_chunked)

    def _flush_encoder(self, encoder: StreamEncoder, is_last: bool, is_chunked: bool) -> None:
        if is_last or encoder.pending:
            encoded = encoder.encode(is_last)
            self._client.write(chunk(encoded) if is_chunked else encoded)

    def _is_instance_at_fault(self, upstream: Upstream, response: Response, error: Exception) -> bool:
        """Returns whether an error in the middle of a response is a failure of the site."""
        is_timeout = isinstance(error, TimeoutError)
        # An event stream has no end, and its client reconnects after a pause or a deployment.
        if _is_event_stream(response):
            return not is_timeout and upstream.is_listed_as_ready()
        return not isinstance(error, RequestFailed) and not (is_timeout and self._is_waiting_for_client)

    def _may_pause(self, upstream: Upstream, response: Response) -> bool:
        """Returns whether a response outlasts the timeout, as a ready instance's event stream does by default."""
        # Only data reveals whether a client that has closed its sending side is still there.
        is_half_closed = self._consumer is None and self._client.is_ended
        is_open = self._is_sent and not is_half_closed and not response.connection.is_ended
        has_own_timeout = upstream.instance.response_timeout_ms > 0
        return (
            _is_event_stream(response) and is_open and upstream.is_listed_as_ready() and not has_own_timeout
        )

    def _relay(self, response: Response, is_chunked: bool, data: bytes) -> bool:
        """Writes body data to the client directly from data_received(), while the data is in the CPU's cache. Bypassing
        the buffer avoids copying the data twice. Returns False for data that _stream() has to read from the buffer
        instead.
        """
        if not self._client.is_writable() or not response.skip(len(data)):
            return False
        self._client.write(chunk(data) if is_chunked else data)
        return True

    async def _tunnel(self, upstream: Upstream, response: Response, protocol: bytes) -> None:
        self.status = 101
        self._client.write(
            response_head(self.request, response, self.cookie_header + upgrade_headers(protocol))
        )
        self._client.streaming_since = -math.inf  # so that any EOF counts as a disconnect
        tunnel = Tunnel(self._client, response.connection, is_websocket=protocol == WEBSOCKET)
        self._client.end_stream = tunnel.request_close
        upstream.add_websocket(tunnel)
        try:
            await tunnel.run()
        finally:
            upstream.websockets.discard(tunnel)

    def _may_keep_alive(self) -> bool:
        """A connection is not reused after an upgrade request, or if the response starts before the end of the
        request: the bytes that follow may not be a request."""
        request = self.request
        is_upgrade = bool(self._upgrade) or request.method == "CONNECT"
        return request.keeps_alive and request.is_complete and not is_upgrade and self._may_idle()

    def _send_continue(self) -> None:
        expects_continue = self.request.headers.get(b"expect", b"").lower() == b"100-continue"
        if expects_continue and self.request.version != "1.0" and not self._has_sent_continue:
            self._has_sent_continue = True
            self._write_continue()

    # HTTP/2 overrides the following methods.

    def _may_buffer(self, response_bytes: int) -> bool:
        return response_bytes <= BUFFER_BYTES

    def _write_body(self, instance: Connection, data: bytes | bytearray) -> None:
        instance.write(data)

    def _write_continue(self) -> None:
        self._client.write(b"HTTP/1.1 100 Continue\r\n\r\n")

    def _set_response(self, response: Response, body: bytearray) -> None:
        framing = self.cookie_header + connection_header(self.request, self.keeps_alive)
        self.buffered_response = response_head(self.request, response, framing) + body

    def _write_head(self, response: Response, framing: bytes) -> None:
        self._client.write(response_head(self.request, response, self.cookie_header + framing))


def _is_event_stream(response: Response) -> bool:
    content_type = response.headers.get(b"content-type", b"").lower()
    return response.length is None and content_type.startswith(b"text/event-stream")


def _check_descriptors() -> None:
    """Raises RequestFailed if the proxy cannot open any socket, for which no instance is to blame. The error of a
    failed connection does not reveal this: without a free descriptor, the resolver reports an unknown host name."""
    try:
        socket.socket().close()
    except OSError as error:
        log.warning("503: the proxy cannot open a connection: %s", error)
        raise RequestFailed(503, "the proxy has too many open connections") from None


def _error_text(error: Exception) -> str:
    return str(error) or type(error).__name__
