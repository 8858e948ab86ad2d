"""Forwards one request to an instance and its response to the client, with limited buffering.

Bodies longer than BUFFER_BYTES are streamed in both directions, and a slow reader makes the sender wait. Shorter ones
are buffered:

- A buffered request body can be sent again, to another instance. A streamed one cannot, once a part has been sent.
- A buffered response reaches the client completely or not at all. If the instance fails during a streamed response,
  the client's connection is aborted, so that the client notices that the response is incomplete.

The proxy answers "Expect: 100-continue" itself, once there is an instance that takes the body. Trailers are dropped,
because aiohttp does not support them.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable

import aiohttp
from aiohttp import HttpVersion11, web
from multidict import CIMultiDict
from yarl import URL

from kvstore.services.routing.builtin.headers import (
    WEBSOCKET,
    TrustedProxies,
    is_websocket,
    request_headers,
    request_target,
    response_headers,
)
from kvstore.services.routing.builtin.retry import Fault
from kvstore.services.routing.builtin.tunnel import Tunnel
from kvstore.services.routing.builtin.upstreams import Upstream

BUFFER_BYTES = 64 * 1024

log = logging.getLogger(__name__)


class UpstreamFailed(Exception):
    """The instance failed before its response reached the client, so another instance may be tried."""

    def __init__(self, fault: Fault, text: str) -> None:
        super().__init__(text)
        self.fault = fault


class RequestFailed(Exception):
    """The client did not send the body that it declared. `status` is the HTTP status to respond with."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status


class StreamedResponse(web.StreamResponse):
    """A response without Content-Type if the instance sent none. aiohttp would add application/octet-stream, and
    browsers would download the page instead of showing it."""

    async def _prepare_headers(self) -> None:
        has_type = "Content-Type" in self.headers
        await super()._prepare_headers()
        if not has_type:
            self.headers.popall("Content-Type", None)


class BufferedResponse(StreamedResponse, web.Response):
    """A StreamedResponse whose body is sent in one write."""


class RequestBody:
    """The body of a client's request, to be sent to one instance or, while is_replayable, to several in turn."""

    def __init__(self, request: web.BaseRequest, timeout_s: float) -> None:
        self._request = request
        self._timeout_s = timeout_s
        length = request.content_length
        self.is_streamed = request.body_exists and (length is None or length > BUFFER_BYTES)
        self.is_replayable = True  # False once a part of a streamed body has been sent
        self.is_malformed = False
        self.is_waiting_for_client = False
        self.idle_timeout: asyncio.Timeout | None = None  # set by Exchange.forward() for a streamed body
        self._buffer: bytes | None = None  # the body, if it is not streamed
        expects_continue = request.headers.get("Expect", "").lower() == "100-continue"
        # The client sends the body only after "100 Continue".
        self.awaits_continue = expects_continue and request.body_exists and request.version >= HttpVersion11

    @property
    def data(self) -> bytes | RequestBody | None:
        """The body in a form that aiohttp's client accepts."""
        return self if self.is_streamed else self._buffer

    async def buffer(self) -> None:
        """Reads the body unless it is streamed. Raises RequestFailed."""
        if self.is_streamed or not self._request.body_exists:
            return
        await self._send_continue()
        try:
            async with asyncio.timeout(self._timeout_s):
                self._buffer = await self._request.read()
        except TimeoutError:
            raise RequestFailed(408, "the body did not come in time") from None
        except web.RequestPayloadError as error:
            raise RequestFailed(400, f"the body cannot be read: {error}") from None

    def restart_idle_timeout(self) -> None:
        """Called when data has moved in either direction."""
        if self.idle_timeout is not None:
            self.idle_timeout.reschedule(asyncio.get_running_loop().time() + self._timeout_s)

    async def __aiter__(self) -> AsyncIterator[bytes]:
        if not self.is_replayable:
            raise RuntimeError("a part of the body has already been sent")
        await self._send_continue()
        if not self._request.content.total_bytes:
            yield b""  # makes aiohttp send the headers: the client may wait for an answer before it sends the body
        try:
            while True:
                self.is_waiting_for_client = True
                self.restart_idle_timeout()
                data = await self._request.content.readany()
                self.is_waiting_for_client = False
                self.restart_idle_timeout()
                if not data:
                    break
                self.is_replayable = False
                yield data
        except web.RequestPayloadError:
            self.is_malformed = True
            raise
        if self.idle_timeout is not None:
            self.idle_timeout.reschedule(None)  # from here on the pool's read timeout applies

    async def _send_continue(self) -> None:
        if self.awaits_continue:
            self.awaits_continue = False
            await self._request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")


class Exchange:
    """A client's request and its response. forward() may be called for one instance after another until one
    responds."""

    def __init__(
        self,
        request: web.BaseRequest,
        timeout_s: float,
        trusted: TrustedProxies,
        is_stopping: Callable[[], bool],
    ) -> None:
        """`timeout_s` is Timeouts.read_s, and `is_stopping` returns whether the proxy is shutting down."""
        self.request = request
        self.body = RequestBody(request, timeout_s)
        self.instance_id = ""  # of the last instance that was tried
        self._timeout_s = timeout_s
        self._trusted = trusted
        self._is_stopping = is_stopping
        self._is_websocket = is_websocket(request)
        self._started: web.StreamResponse | None = None  # the response whose headers the client may have

    @property
    def must_close(self) -> bool:
        """Whether the client's connection must be closed after the response. It cannot be reused after a failed
        WebSocket handshake, or while the client is still withholding a body."""
        return self._is_websocket or self.body.awaits_continue or self._is_stopping()

    async def forward(self, upstream: Upstream, on_status: Callable[[int], None]) -> web.StreamResponse:
        """Sends the request to an instance, and calls `on_status` with the status of its response.

        Raises UpstreamFailed and RequestFailed.
        """
        self.instance_id = upstream.instance.id
        try:
            if not self.body.is_streamed:
                return await self._forward(upstream, on_status)
            async with asyncio.timeout(None) as self.body.idle_timeout:
                return await self._forward(upstream, on_status)
        except (aiohttp.ClientError, OSError, TimeoutError) as error:
            if self._started is None:
                raise self._classify(error) from error
            log.warning("%s failed in the middle of a response: %s", upstream.instance.id, _text(error))
            if self.request.transport is not None:
                self.request.transport.abort()
            return self._started
        finally:
            self.body.idle_timeout = None

    async def _forward(self, upstream: Upstream, on_status: Callable[[int], None]) -> web.StreamResponse:
        request = self.request
        url = URL(f"http://{upstream.instance.address}{request_target(request)}", encoded=True)
        headers = request_headers(request, self._trusted)
        if self._is_websocket:
            headers.update(WEBSOCKET)
        async with upstream.session.request(
            request.method, url, headers=headers, data=self.body.data, allow_redirects=False
        ) as answer:
            if answer.status == 101:
                on_status(101)
                return await self._forward_websocket(upstream, answer)
            length = answer.content_length
            is_short = request.method == "HEAD" or (length is not None and length <= BUFFER_BYTES)
            if is_short or answer.content.is_eof():
                body = await answer.read()
                on_status(answer.status)  # only now: reading the body may fail
                response = BufferedResponse(
                    status=answer.status, reason=answer.reason, headers=response_headers(answer)
                )
                if body:
                    response.body = body
                return response
            on_status(answer.status)
            return await self._stream(answer)

    async def _forward_websocket(
        self, upstream: Upstream, answer: aiohttp.ClientResponse
    ) -> web.StreamResponse:
        if not self._is_websocket:
            raise aiohttp.ClientPayloadError("status 101 without an upgrade request")
        tunnel = Tunnel(self.request, answer)
        upstream.add_websocket(tunnel)
        try:
            return await tunnel.run()
        finally:
            upstream.websockets.discard(tunnel)

    async def _stream(self, answer: aiohttp.ClientResponse) -> web.StreamResponse:
        """Streams the response to the client. Client failures are ignored, so that they do not count against the
        instance."""
        response = StreamedResponse(
            status=answer.status, reason=answer.reason, headers=response_headers(answer)
        )
        if self.must_close:
            response.force_close()
        self._started = response
        try:
            await response.prepare(self.request)
        except ConnectionError:
            return response
        async for data in answer.content.iter_any():
            self.body.restart_idle_timeout()
            try:
                async with asyncio.timeout(self._timeout_s):
                    await response.write(data)
            except ConnectionError:
                return response
            except TimeoutError:
                if self.request.transport is not None:
                    self.request.transport.abort()
                return response
        return response

    def _classify(self, error: Exception) -> Exception:
        """Returns RequestFailed if the client is at fault, or UpstreamFailed if the instance is."""
        if self.body.is_malformed:
            return RequestFailed(400, "the body cannot be read")
        is_connect_error = isinstance(error, aiohttp.ClientConnectorError | aiohttp.ConnectionTimeoutError)
        if is_connect_error and self.body.is_replayable:
            return UpstreamFailed(Fault.CONNECT_FAILED, _text(error))
        if isinstance(error, TimeoutError):
            if self.body.is_waiting_for_client:
                return RequestFailed(408, "the body did not come in time")
            return UpstreamFailed(Fault.TIMEOUT, _text(error))
        return UpstreamFailed(Fault.RESET, _text(error))


def error_response(status: int, text: str) -> web.Response:
    """Returns an error response generated by the proxy itself."""
    headers = CIMultiDict({"Retry-After": "1"} if status == 503 else {})
    headers["Server"] = "kvstore"
    return web.Response(status=status, text=f"kvstore: {text}\n", headers=headers)


def _text(error: Exception) -> str:
    return str(error) or type(error).__name__
