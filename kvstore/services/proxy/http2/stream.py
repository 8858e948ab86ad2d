"""An HTTP/2 stream, which the rest of the proxy treats as a client's connection with a single request."""

import asyncio
import math
from collections.abc import Callable
from typing import Final

from kvstore.services.proxy.connection import CONNECTION_BYTES, Connection
from kvstore.services.proxy.exchange import BUFFER_BYTES
from kvstore.services.proxy.http2.budget import BUDGET_BYTES, MIN_READ_BYTES, Budget
from kvstore.services.proxy.http2.codec import INTERNAL_ERROR, STREAM_WINDOW_BYTES, Codec, Field

WAITING_BYTES: Final = 6 * 1024  # estimated memory of a stream whose request has not been forwarded yet
RESPONSE_S: Final = 1.0  # a stream is idle once its instance has been silent for this time
WINDOW_GROWTH: Final = 64  # the window of an upload of unknown length, as a multiple of what has arrived

active_streams: Final[set[Stream]] = set()  # whose responses may fill socket buffers; see admission.py


class Stream(Connection):
    """`buffer` holds the request's body, and write() takes the response's body. There is no `transport`."""

    def __init__(
        self, stream_id: int, codec: Codec, budget: Budget, on_output: Callable[[Stream], None]
    ) -> None:
        """`on_output` is called whenever the stream has queued a frame."""
        super().__init__()
        self.id = stream_id
        self.task: asyncio.Task[None] | None = None  # None once the request has been handled
        self.fields: tuple[Field, ...] = ()  # the request's headers
        self.head_bytes = 0  # their decoded size
        self.admission: asyncio.Future[None] | None = None  # set while the request waits to be forwarded
        self.awaited_since = -math.inf  # when it was forwarded, unless the response may be endless
        self.is_finished = False  # whether the entire response, or a reset, has been written
        # The session detects a stalled response with these three.
        self.last_frame_offset = 0  # the position in the connection's output after this stream's latest data
        self.delivered_offset = -1
        self.stalled_checks = 0
        # The session ends the upload of an answered request with these three.
        self.answered_at = math.inf
        self.discarded_at = math.inf
        self.checked_bytes = -1  # `received_bytes` at the latest check
        self._codec = codec
        self._budget = budget
        self._on_output = on_output
        self._charged_bytes = 0  # taken from the budget
        # The request's body:
        self._window_bytes = STREAM_WINDOW_BYTES
        self._upload_bytes = 0  # the most that the proxy may hold, if that exceeds the initial window
        self._acknowledged_bytes = 0
        # The response's body:
        self._is_streamed = False  # whether it is sent in parts
        self._is_interleaved = False
        self._is_eof_pending = False
        self._is_backlogged = False  # whether the latest read from the instance was followed by a pause
        self._advanced_at = -math.inf  # when a part of it was last encoded
        self._reserved_bytes = 0  # for reading it completely
        self._buffered_bytes = 0  # in the connection to the instance
        self._queued_bytes = 0  # in the codec
        self._written_bytes = 0
        self._largest_window_bytes = 0  # that the client has granted

    def data_received(self, data: bytes) -> None:
        self.received_bytes += len(data)
        if self.is_finished:
            self.acknowledge(self.received_bytes)
        else:
            self.buffer += data
            self._wake()

    def connection_lost(self, exc: Exception | None) -> None:
        if self._queued_bytes or not self.is_finished:
            self._queued_bytes = 0
            self._finish()
        self.fields = ()  # In a flood of resets, many streams wait for the cancellation of their tasks.
        super().connection_lost(exc)
        if self.task is not None:
            self.task.cancel()
            self.task = None

    def await_response(self) -> None:
        self.awaited_since = self._loop.time()
        active_streams.add(self)

    def widen_window(self, length: int | None) -> None:
        """Gives a streamed upload as large a window as the budget allows. A window cannot be taken back."""
        wanted_bytes = length or WINDOW_GROWTH * self.received_bytes
        size_bytes = min(self._budget.window_bytes(self._upload_bytes), wanted_bytes)
        if size_bytes > self._window_bytes and not self.is_ended and not self.is_finished:
            self._upload_bytes = size_bytes
            self._update_budget()
            self.set_window(size_bytes)

    def release_upload(self) -> None:
        self._upload_bytes = 0
        self._update_budget()

    def acknowledge(self, offset: int) -> None:
        """Returns the request's body up to `offset` to the client's window."""
        if offset > self._acknowledged_bytes:
            self._codec.consume(self.id, offset - self._acknowledged_bytes)
            self._acknowledged_bytes = offset
            if not self.is_ended and not self.is_finished:
                self._on_output(self)

    def set_window(self, size_bytes: int) -> None:
        """Enlarges the window of the request's body, without charging the budget."""
        if size_bytes > self._window_bytes and not self.is_ended:
            self._window_bytes = size_bytes
            self._codec.set_window(self.id, size_bytes)
            self._on_output(self)

    def read_bytes(self) -> int:
        """Stays within the client's window, so that a paused stream leaves the budget to the others."""
        window_bytes = 0 if self.is_finished else self._codec.window_bytes(self.id)
        return min(self._budget.read_bytes(), max(window_bytes, MIN_READ_BYTES))

    def charge(self, buffered_bytes: int) -> bool:
        self._buffered_bytes = buffered_bytes
        self._update_budget()
        self._is_backlogged = buffered_bytes + self._queued_bytes >= self.read_bytes()
        if self._is_backlogged and not self.is_finished:
            active_streams.add(self)
        return self._is_backlogged

    def reserve_response(self, size_bytes: int) -> bool:
        """Returns whether the budget has room to read a response's body completely."""
        if size_bytes > self._buffered_bytes:
            if size_bytes > self._budget.read_bytes():
                return False
            self._reserved_bytes = size_bytes
            self._update_budget()
        return True

    def _update_budget(self) -> None:
        if self.is_finished:  # The instance may still deliver data until the task has been cancelled.
            self._upload_bytes = self._reserved_bytes = self._buffered_bytes = 0
        held_bytes = self._upload_bytes + self._reserved_bytes + self._buffered_bytes + self._queued_bytes
        if held_bytes != self._charged_bytes:
            change_bytes, self._charged_bytes = held_bytes - self._charged_bytes, held_bytes
            self._budget.take(change_bytes)

    def write_continue(self) -> None:
        if not self.is_finished and not self._is_streamed:
            self._codec.send_continue(self.id)
            self._on_output(self)

    def write_response(self, fields: list[Field], body: bytes | bytearray) -> None:
        """Sends a complete response."""
        if not self.is_finished:
            self._codec.send_head(self.id, fields, not body)
            if body:
                self._codec.send_data(self.id, body, True)
                self._queued_bytes = len(body)
            self._finish_response()

    def write_head(self, fields: list[Field], length: int) -> None:
        """Starts a response, which write() continues and write_eof() ends. `length` is 0 if it is unknown."""
        if not self.is_finished:
            self._is_streamed = self.awaits_delivery = True
            if not length:
                self.awaited_since = -math.inf
            self._interleave_if_long(length)
            self._codec.send_head(self.id, fields, False)
            self._on_output(self)

    def write(self, data: bytes | bytearray) -> None:
        if data and not self.is_finished:
            self._written_bytes += len(data)
            self._interleave_if_long(self._written_bytes)
            self._largest_window_bytes = max(self._largest_window_bytes, self._codec.window_bytes(self.id))
            self._codec.send_data(self.id, data, False)
            self._queued_bytes += len(data)
            self._buffered_bytes = max(self._buffered_bytes - len(data), 0)
            self._update_budget()
            if not self._has_room():
                self.pause_writing()
            self._on_output(self)

    def _interleave_if_long(self, size_bytes: int) -> None:
        if size_bytes > BUFFER_BYTES and not self._is_interleaved:
            self._is_interleaved = True
            self._codec.interleave(self.id)

    def _has_room(self) -> bool:
        return self._queued_bytes <= self.read_bytes() // 2

    def write_eof(self) -> None:
        if not self.is_finished:
            self._is_eof_pending = True
            self._send_eof_if_due()
            self._finish_response()

    def _send_eof_if_due(self) -> None:
        """Sends a PING between the body and the end of the stream. Its reply shows that the client has read the body,
        and even a client that reads only while it waits for a response sends that reply."""
        if self._is_eof_pending and not self._queued_bytes:
            self._is_eof_pending = False
            if self.awaits_delivery:
                self._codec.ping()
            self._codec.send_data(self.id, b"", True)
            self._on_output(self)

    def unsent_bytes(self) -> int:
        return self._queued_bytes

    def is_active(self, now: float, needs_window: bool) -> bool:
        """Returns whether the response is expected soon, or more of it is ready. With `needs_window`, data counts only
        if it waits for nothing but its turn on the connection."""
        has_data = self._queued_bytes > 0 or (self._is_backlogged and now < self._advanced_at + RESPONSE_S)
        if has_data and needs_window:
            has_data = self._codec.window_bytes(self.id) > 0 and self._codec.window_bytes(0) > 0
        return has_data or now < self.awaited_since + RESPONSE_S

    def max_unread_bytes(self) -> int:
        """Returns how much of the response the client may have received without having read it."""
        return min(self._written_bytes, self._largest_window_bytes)

    def update_queue(self) -> bool:
        """Returns whether any of the response's body has been encoded since the last call."""
        before_bytes, self._queued_bytes = self._queued_bytes, self._codec.queued_bytes(self.id)
        if self._queued_bytes == before_bytes:
            return False
        self._update_budget()
        if self._is_streamed:
            self._advanced_at = self._loop.time()
            if self._has_room():
                self.resume_writing()
            self._send_eof_if_due()
        return True

    async def drain(self, timeout_s: float | None = None) -> None:
        """Waits until the client accepts more data. The session applies the timeout. Raises OSError."""
        if not self.is_writable():
            await self._writable.wait()
        if self.is_finished:
            raise ConnectionResetError("the stream is closed")

    def abort(self) -> None:
        self.reset(INTERNAL_ERROR)

    def reset(self, error_code: int) -> None:
        """Closes the stream, and discards the unsent part of the response."""
        if not self._is_lost:
            self._is_eof_pending = False
            self._codec.reset(self.id, error_code)
            self._finish()
            self._on_output(self)

    def memory_bytes(self) -> int:
        fixed_bytes = CONNECTION_BYTES if self.admission is None else WAITING_BYTES
        request_bytes = self.received_bytes - self._acknowledged_bytes
        response_bytes = self._charged_bytes - self._upload_bytes
        return fixed_bytes + self.message_bytes + request_bytes + response_bytes

    def _finish_response(self) -> None:
        self._finish()
        if not self.is_ended:
            self.set_window(BUDGET_BYTES)  # The rest of the request is discarded, so it needs no memory.
        self._on_output(self)

    def _finish(self) -> None:
        self.is_finished, self._is_backlogged = True, False
        active_streams.discard(self)
        self._update_budget()
        if self.received_bytes:
            self.acknowledge(self.received_bytes)
            self.buffer.clear()
