"""Serves a client's HTTP/2 connection, with one task for each stream.

The frames of all streams are encoded, encrypted and written together, once per iteration of the event loop. While the
client does not read, nothing is encoded or decoded, so it cannot make the proxy queue replies.
"""

import asyncio
import contextlib
import functools
import logging
import math
import socket
import time
from typing import Final

from kvstore.services.proxy.client import KEEPALIVE_S, LINGERING_S
from kvstore.services.proxy.clients import Client
from kvstore.services.proxy.connection import CONNECTION_BYTES, Connection, progress_check_s
from kvstore.services.proxy.exchange import MIN_UPLOAD_BYTES, Exchange
from kvstore.services.proxy.headers import Peer
from kvstore.services.proxy.http2.admission import Admission
from kvstore.services.proxy.http2.budget import Budget
from kvstore.services.proxy.http2.codec import (
    NO_ERROR,
    REFUSED_STREAM,
    STREAM_WINDOW_BYTES,
    Codec,
    Field,
    Receiver,
)
from kvstore.services.proxy.http2.exchange import StreamExchange
from kvstore.services.proxy.http2.request import StreamRequest
from kvstore.services.proxy.http2.stream import Stream
from kvstore.services.proxy.messages import COPIES_OF_HEAD, InvalidMessage, max_head_bytes
from kvstore.services.proxy.proxy import BuiltinProxy

DECODE_BYTES: Final = 1024  # input per call of the codec, which HPACK can expand to 4 MiB
DECODE_S: Final = 0.002  # decoding yields to other connections after this time
ENCODE_BYTES: Final = 128 * 1024  # output per system call
KERNEL_UNSENT_BYTES: Final = 256 * 1024  # a new response waits behind this much of a download in the kernel
LARGE_HEADS: Final = 32  # the headers of all open streams may have this many times the limit for one request
CODEC_BYTES: Final = 32 * 1024  # estimated memory of the codec's state and buffers
SHUTDOWN_S: Final = 1.0  # how long streams are still accepted after the first GOAWAY; at least a round trip
_FIELD_OVERHEAD_BYTES: Final = 32  # RFC 9113 6.5.2

log = logging.getLogger(__name__)


class Http2Session(Receiver):
    """The streams of one connection."""

    def __init__(
        self, connection: Connection, proxy: BuiltinProxy, client: Client, peer: Peer, max_line_bytes: int
    ) -> None:
        self.streams: dict[int, Stream] = {}
        self._connection = connection
        self._proxy = proxy
        self._client = client
        self._peer = peer
        self._max_line_bytes = max_line_bytes
        self._max_head_bytes = max_head_bytes(max_line_bytes)
        self._timeout_s = proxy.options.timeouts.read_s
        self._check_s = progress_check_s(self._timeout_s)
        self._may_idle = functools.partial(proxy.may_idle, client)
        self._codec = Codec(self._max_head_bytes)
        self._budget = Budget(proxy.clients.report_growth)
        self._admission = Admission(proxy, self.streams)
        self._loop = asyncio.get_running_loop()
        self._sending: dict[int, Stream] = {}  # the streams that have output, or wait to be closed
        self._head_bytes = 0  # of all open streams
        self._uploaded_bytes = 0  # since the streams were last told of the progress
        self._busy_count = 0  # requests that the proxy is handling
        self._has_sent_data = False  # whether a response has advanced in the current flush
        self._last_frame_offset = 0  # the position in the output after the latest data of any stream
        self._delivered_offset = 0  # how much of that had arrived at the latest idle timeout
        self._probed_at = -math.inf
        self._is_flush_scheduled = False
        self._is_retiring = False
        self._has_late_request = False  # whether a stream was opened after retire()
        self._has_sent_goaway = False
        self._is_ended = False
        self._blocked_flush: asyncio.Task[None] | None = None
        self._check_timer: asyncio.TimerHandle | None = None

    async def run(self) -> None:
        """Serves streams until the client disconnects. Raises OSError, such as TimeoutError if it stays idle."""
        connection = self._connection
        _limit_unsent_bytes(connection)
        while connection.buffer or await self._receive():
            if not connection.is_writable():
                await connection.drain(self._timeout_s)
            had_head = self._codec.may_hold_head()
            yield_at = time.monotonic() + DECODE_S
            while connection.buffer:
                if connection.is_ended:
                    return
                self._codec.decode(connection.take(DECODE_BYTES), self)
                if time.monotonic() > yield_at:
                    break
            if not had_head and self._codec.may_hold_head():
                self._proxy.clients.report_growth(2 * self._max_head_bytes)
            self._schedule_flush()
            if connection.buffer:
                await asyncio.sleep(0)

    def is_delivering(self) -> bool:
        """Returns whether the client waits for a response, other than an event stream."""
        return self._is_client_reading() or any(stream.end_stream is None for stream in self.streams.values())

    def is_idle(self) -> bool:
        """Returns whether no request or response is under way."""
        return not (self.streams or self._codec.may_hold_head() or self._is_client_reading())

    def _is_client_reading(self) -> bool:
        """Returns whether the client may still be reading a long response whose stream is closed. It sends window
        updates meanwhile, which a closed socket would answer with a reset."""
        return self._codec.unanswered_pings > 0 and not self._codec.has_failed

    def retire(self) -> None:
        """Ends the connection after its last open stream. GOAWAY waits until then, because Java 17 and httpx fail all
        requests in progress when they receive it."""
        if not self._is_retiring:
            self._is_retiring = True
            self._schedule_flush()

    def _announce_shutdown(self) -> None:
        """Makes the client use another connection for new requests, without failing any (RFC 9113 6.8)."""
        if not self._has_sent_goaway:
            self._has_sent_goaway = True
            self._codec.announce_shutdown()
            self._loop.call_later(SHUTDOWN_S, self._shut_down)

    def close(self) -> None:
        """Tells the client which requests it may repeat, and cancels all streams."""
        if not self._is_ended and not self._connection.transport.is_closing():
            self._codec.shut_down()
            self._connection.write(self._codec.encode(ENCODE_BYTES, self))
        self._end()

    def memory_bytes(self) -> int:
        """Estimates the memory of all streams, and of the largest headers that the codec may be receiving."""
        streams_bytes = sum([stream.memory_bytes() for stream in self.streams.values()])
        head_bytes = 2 * self._max_head_bytes if self._codec.may_hold_head() else 0
        return CODEC_BYTES + head_bytes + streams_bytes

    def on_request(self, stream_id: int, fields: tuple[Field, ...], is_last: bool) -> None:
        head_bytes = 0
        for name, value in fields:
            head_bytes += len(name) + len(value) + _FIELD_OVERHEAD_BYTES
        if not self._codec.is_open:
            return
        if self._head_bytes + head_bytes > LARGE_HEADS * self._max_head_bytes or self._client.is_over_memory:
            self._codec.reset(stream_id, REFUSED_STREAM)
            self._log_refusal(fields, 503, "its requests hold too much memory")
            return
        if self._is_retiring:
            self._has_late_request = True
            if self.streams:  # The connection may never be without streams.
                self._announce_shutdown()
        if not self.streams:
            self._connection.set_timeout(math.inf)
            self._connection.has_responded = True  # From now on, the streams show what the client waits for.
        stream = self.streams[stream_id] = Stream(stream_id, self._codec, self._budget, self._on_output)
        stream.head_bytes, stream.message_bytes = head_bytes, COPIES_OF_HEAD * head_bytes
        stream.is_ended, stream.carrier = is_last, self._connection
        self._head_bytes += head_bytes
        stream.fields = fields
        stream.task = self._loop.create_task(self._serve(stream, not is_last))
        self._proxy.clients.report_growth(CONNECTION_BYTES + stream.message_bytes)

    def on_malformed_request(self, fields: tuple[Field, ...]) -> None:
        self._log_refusal(
            fields, 400, "a header is not valid in HTTP/2, such as a value that ends in a blank"
        )

    def _log_refusal(self, fields: tuple[Field, ...], status: int, reason: str) -> None:
        """Logs a request that never had a stream. The client cannot be told the reason, so it is also a warning."""
        stream = Stream(0, self._codec, self._budget, self._on_output)
        request = StreamRequest(stream)
        request.describe(fields)
        self._proxy.reject(Exchange(request, self._peer, self._timeout_s, self._may_idle), status, reason)
        self._proxy.clients.warn(f"rejecting an HTTP/2 request from {self._client.name}: {reason}")

    def on_data(self, stream_id: int, data: bytes, is_last: bool) -> None:
        stream = self.streams.get(stream_id)
        if stream is None:
            self._codec.consume(stream_id, len(data))
            return
        stream.data_received(data)
        self._uploaded_bytes += len(data)
        # The streams must upload as much as separate connections would.
        if self._uploaded_bytes >= MIN_UPLOAD_BYTES * len(self.streams):
            self._uploaded_bytes, now = 0, time.monotonic()
            for other in self.streams.values():
                if other is not stream:
                    other.uploads_progressed_at = now
        if is_last:
            stream.end(None)

    def on_stream_closed(self, stream_id: int) -> None:
        stream = self.streams.pop(stream_id, None)
        if stream is None:
            return
        self._sending.pop(stream_id, None)
        self._head_bytes -= stream.head_bytes
        self._has_sent_data |= stream.is_finished
        stream.connection_lost(None if stream.is_ended else ConnectionResetError("the stream is closed"))
        if not self.streams:
            self._connection.set_timeout(KEEPALIVE_S)

    async def _receive(self) -> bool:
        """Waits for input. A connection without streams does not time out while a response is still arriving."""
        connection = self._connection
        while True:
            try:
                return await connection.receive()
            except TimeoutError:
                delivered_offset = min(connection.delivered_bytes(), self._last_frame_offset)
                is_arriving = self._is_client_reading() or delivered_offset < self._last_frame_offset
                if not is_arriving or delivered_offset == self._delivered_offset:
                    raise
                self._delivered_offset = delivered_offset
                connection.set_timeout(self._timeout_s)

    async def _serve(self, stream: Stream, has_body: bool) -> None:
        if self._connection.is_ended:  # It may have been aborted for its memory.
            return
        if self._admission.must_wait(self._busy_count):
            await self._admission.wait(stream)
        stream.await_response()
        request, problem = StreamRequest(stream), ""
        self._count_busy(1)
        try:
            try:
                request.set_head(stream.fields, has_body, self._max_line_bytes)
            except InvalidMessage as error:
                problem = f"invalid request: {error}"
                request.describe(stream.fields)
            stream.fields = ()
            exchange = StreamExchange(stream, request, self._peer, self._timeout_s, self._may_idle)
            if problem:
                self._proxy.reject(exchange, 400, problem)
            else:
                await self._proxy.handle(exchange, self._client)
            exchange.finish()
        except Exception:
            log.exception("cannot serve a request")
            stream.abort()
        finally:
            stream.task = None
            # The traceback of a stream's error refers to the request until the garbage collector runs.
            request.lines.clear()
            request.headers.clear()
            self._count_busy(-1)
        # During a stop, the listener retires the connection when a new one can no longer reach this process.
        if not self._busy_count and not self._proxy.is_stopping and not self._proxy.may_idle(self._client):
            self.retire()

    def _count_busy(self, change: int) -> None:
        if self._busy_count and self._busy_count + change:
            self._proxy.multiplexed_count += change
        self._busy_count += change

    def _on_output(self, stream: Stream) -> None:
        self._sending[stream.id] = stream
        self._schedule_flush()

    def _schedule_flush(self) -> None:
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flush_scheduled = False
        connection = self._connection
        if self._is_ended:
            return
        while connection.is_writable() and (data := self._codec.encode(ENCODE_BYTES, self)):
            connection.write(data)
            connection.flush()
            if len(data) < ENCODE_BYTES:
                break
        self._update_streams()
        self._admission.admit()
        if self._is_retiring and not self.streams and not self._has_sent_goaway:
            # After GOAWAY, the codec can no longer receive the confirmation that the last response was read.
            if self._has_late_request or not self._is_client_reading():
                self._has_sent_goaway = True
                self._shut_down()
        if not self._codec.is_open:
            if self._codec.has_failed:
                self._proxy.clients.warn(
                    f"closing a connection from {self._client.name} after an HTTP/2 error"
                )
            self._end()
            connection.write_eof()  # run() discards further input, because closing would reset the connection
            connection.set_timeout(LINGERING_S)
        elif not connection.is_writable() and self._blocked_flush is None:
            self._blocked_flush = self._loop.create_task(self._flush_when_writable())

    async def _flush_when_writable(self) -> None:
        try:
            await self._connection.drain(self._timeout_s)
        except OSError:
            self._connection.abort()
        else:
            await asyncio.sleep(0)  # lets run() decode new requests before a download fills the socket again
            self._blocked_flush = None
            self._schedule_flush()

    def _update_streams(self) -> None:
        """Records which responses have advanced, and resumes them."""
        for stream in list(self._sending.values()):
            if stream.update_queue():
                stream.last_frame_offset, self._has_sent_data = self._connection.sent_bytes, True
            if not stream.unsent_bytes() and not stream.is_finished:
                stream.stalled_checks = 0
                del self._sending[stream.id]
        if self._has_sent_data:
            self._last_frame_offset, self._has_sent_data = self._connection.sent_bytes, False
        if self._sending and self._check_timer is None:
            self._check_timer = self._loop.call_later(self._check_s, self._check_progress)

    def _check_progress(self) -> None:
        """Resets the streams whose client has received nothing within the timeout. A stream with an open window only
        waits for its turn, so the data of other streams counts as its progress."""
        self._check_timer = None
        delivered_bytes = self._connection.delivered_bytes()
        for stream in list(self._sending.values()):
            is_open = self._codec.window_bytes(stream.id) > 0
            offset = min(delivered_bytes, self._last_frame_offset if is_open else stream.last_frame_offset)
            is_answered = stream.is_finished and not stream.unsent_bytes() and self._connection.is_writable()
            if is_answered and is_open and not stream.is_ended:
                self._linger(stream)
            elif offset != stream.delivered_offset:
                stream.delivered_offset, stream.stalled_checks = offset, 1
            elif stream.stalled_checks * self._check_s >= self._allowed_stall_s(stream):
                stream.abort()
            else:
                stream.stalled_checks += 1
                if stream.stalled_checks * self._check_s > self._timeout_s and self._is_probe_due():
                    self._codec.ping()  # makes TCP notice a client that has vanished
        self._schedule_flush()

    def _is_probe_due(self) -> bool:
        now = self._loop.time()
        if now < self._probed_at + self._timeout_s:
            return False
        self._probed_at = now
        return True

    def _allowed_stall_s(self, stream: Stream) -> float:
        """Returns how long a response may make no progress. A client may receive a window of many megabytes at once,
        and stay silent while it reads them, so it gets one timeout for each default window that it may still hold."""
        unread_bytes = 0
        if self._codec.window_bytes(0) <= 0:
            unread_bytes = min(self._connection.sent_bytes, self._codec.largest_window_bytes)
        elif self._codec.window_bytes(stream.id) <= 0:
            unread_bytes = stream.max_unread_bytes()
        return self._timeout_s * max(unread_bytes / STREAM_WINDOW_BYTES, 1.0)

    def _linger(self, stream: Stream) -> None:
        """Lets an answered request's upload continue as long as HTTP/1.1 does, because many clients read the response
        only after they have sent the entire body."""
        now = self._loop.time()
        stream.answered_at = min(stream.answered_at, now)
        if stream.checked_bytes < 0 or (stream.checked_bytes != stream.received_bytes and self._may_idle()):
            stream.checked_bytes, stream.discarded_at = stream.received_bytes, now
        if now >= min(stream.answered_at + self._timeout_s, stream.discarded_at + LINGERING_S):
            stream.reset(NO_ERROR)  # The rest of the request is not needed (RFC 9113 8.1).

    def _shut_down(self) -> None:
        self._codec.shut_down()
        self._schedule_flush()

    def _end(self) -> None:
        self._is_ended, self._codec.is_open = True, False
        for stream_id in list(self.streams):
            self.on_stream_closed(stream_id)
        if self._check_timer is not None:
            self._check_timer.cancel()
        if self._blocked_flush is not None:
            self._blocked_flush.cancel()


def _limit_unsent_bytes(connection: Connection) -> None:
    option = getattr(socket, "TCP_NOTSENT_LOWAT", None)
    sock = connection.transport.get_extra_info("socket")
    if option is not None and sock is not None:
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, option, KERNEL_UNSENT_BYTES)
