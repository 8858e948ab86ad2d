"""An HTTP/2 stream, which the rest of the proxy treats as a client's connection with a single request."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from kvstore.services.routing.builtin.connection import CONNECTION_BYTES, STALLED_BYTES, Connection
from kvstore.services.routing.builtin.http2.codec import INTERNAL_ERROR, Codec, Field

WRITE_AHEAD_BYTES: Final = 64 * 1024  # a response pauses when more than this waits for the client
UPLOAD_WINDOW_BYTES: Final = 1 << 20
"""The window of a body that an instance is reading. It allows 20 MB per second at a round trip of 50 ms."""


class Stream(Connection):
    """`buffer` holds the request's body, and write() takes the response's body. There is no `transport`."""

    def __init__(self, stream_id: int, codec: Codec, on_output: Callable[[Stream], None]) -> None:
        """`on_output` is called whenever the stream has queued a frame."""
        super().__init__()
        self.id = stream_id
        self.task: asyncio.Task[None] | None = None  # None once the request has been handled
        self.fields: tuple[Field, ...] = ()  # the request's headers
        self.head_bytes = 0  # their decoded size
        self.is_finished = False  # whether the end of the response, or a reset, has been queued
        self._is_streamed = False  # whether the response is sent in parts
        # The session detects a stalled response with these three.
        self.last_frame_offset = 0  # the position in the connection's output after this stream's latest data
        self.delivered_offset = -1
        self.stalled_checks = 0
        self._codec = codec
        self._on_output = on_output
        self._queued_bytes = 0
        self._has_upload_window = False

    def data_received(self, data: bytes) -> None:
        if self.is_finished:
            self._codec.consume(self.id, len(data))
        else:
            self.buffer += data
            self.received_bytes += len(data)
            self._wake()

    def connection_lost(self, exc: Exception | None) -> None:
        self._finish()
        self.fields = ()  # In a flood of resets, many streams wait for the cancellation of their tasks.
        super().connection_lost(exc)
        if self.task is not None:
            self.task.cancel()
            self.task = None

    def take(self, count: int) -> bytearray:
        data = super().take(count)
        self._codec.consume(self.id, len(data))
        if not self.is_ended:
            if not self._has_upload_window:
                self._has_upload_window = True
                self._codec.set_window(self.id, UPLOAD_WINDOW_BYTES)
            self._on_output(self)
        return data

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
            self._finish()
            self._on_output(self)

    def write_head(self, fields: list[Field]) -> None:
        """Starts a response, which write() continues and write_eof() ends."""
        if not self.is_finished:
            self._is_streamed = self.awaits_delivery = True
            self._codec.interleave(self.id)
            self._codec.send_head(self.id, fields, False)
            self._on_output(self)

    def write(self, data: bytes | bytearray) -> None:
        if data and not self.is_finished:
            self._codec.send_data(self.id, data, False)
            self._queued_bytes += len(data)
            if self._queued_bytes > WRITE_AHEAD_BYTES:
                self.pause_writing()
            self._on_output(self)

    def write_eof(self) -> None:
        if not self.is_finished:
            self._codec.send_data(self.id, b"", True)
            self._finish()
            self._on_output(self)

    def unsent_bytes(self) -> int:
        return self._queued_bytes

    def update_queue(self) -> bool:
        """Returns whether any of the response's body has been encoded since the last call."""
        before_bytes, self._queued_bytes = self._queued_bytes, self._codec.queued_bytes(self.id)
        if self._queued_bytes <= WRITE_AHEAD_BYTES < before_bytes:
            self.resume_writing()
        return self._queued_bytes < before_bytes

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
            self._codec.reset(self.id, error_code)
            self._finish()
            self._on_output(self)

    def memory_bytes(self) -> int:
        buffered = len(self.buffer) + self.message_bytes + self._queued_bytes
        stalled = 0 if self.is_writable() else STALLED_BYTES
        # If the instance reads slowly, an earlier part of the body waits in the connection to it.
        uploading = min(self.received_bytes, UPLOAD_WINDOW_BYTES) if self._has_upload_window else 0
        return CONNECTION_BYTES + buffered + stalled + uploading

    def _finish(self) -> None:
        self.is_finished = True
        if self.buffer:
            self._codec.consume(self.id, len(self.buffer))
            self.buffer.clear()
