"""Forwards a websocket or another upgraded connection: after the handshake, bytes go both ways unchanged.

Subprotocols, extensions, fragments, pings and close codes are therefore left to the two ends. Each side is read only as
fast as the other accepts data. When the proxy itself has to end a websocket, it sends each side a close frame with code
1001 (going away), between two frames, and gives them CLOSE_TIMEOUT_S to close. Other protocols just get that time.
"""

import asyncio
import contextlib
import math

from kvstore.services.proxy.connection import Connection
from kvstore.services.proxy.frames import GOING_AWAY, FrameTracker, close_frame

CLOSE_TIMEOUT_S = 1.0


class _Direction:
    """Copies one direction of the websocket. Once the proxy's close frame is sent, the rest is discarded: RFC 6455
    5.5.1 allows no data after it."""

    def __init__(
        self, source: Connection, destination: Connection, *, is_masked: bool, is_websocket: bool
    ) -> None:
        self._is_websocket = is_websocket
        self._source = source
        self._destination = destination
        self._close_frame = close_frame(GOING_AWAY, is_masked=is_masked)
        self._frames = FrameTracker()
        self._is_closing = False  # the close frame goes out at the next frame boundary
        self._is_close_sent = False

    async def copy(self) -> None:
        """Returns when the source has closed, or the destination accepts no more."""
        source = self._source
        source.set_timeout(math.inf)  # a websocket may be idle indefinitely
        with contextlib.suppress(OSError):
            while source.buffer or await source.receive():
                self.forward_buffer()
                await self._destination.drain()

    def forward_buffer(self) -> None:
        """Writes all that has been received, regardless of flow control."""
        data = bytes(self._source.take(len(self._source.buffer)))
        if not self._is_closing:
            if self._is_websocket:
                self._frames.feed(data)
            self._destination.write(data)
        elif not self._is_close_sent:
            self._write_last(data)

    def close(self) -> None:
        if not self._is_websocket:
            return
        self._is_closing = True
        if self._frames.at_boundary:
            self._write_last(b"")

    def _write_last(self, data: bytes) -> None:
        """Writes `data` up to the next frame boundary, followed by the close frame. If `data` contains no boundary,
        writes all of it and no close frame.
        """
        end = self._frames.feed_to_boundary(data)
        self._is_close_sent = end is not None
        self._destination.write(data if end is None else data[:end] + self._close_frame)


class Tunnel:
    """One upgraded connection, from the end of its handshake."""

    def __init__(self, client: Connection, instance: Connection, *, is_websocket: bool) -> None:
        self._is_websocket = is_websocket
        self._client = client
        self._instance = instance
        self._close_requested = asyncio.Event()

    def request_close(self) -> None:
        """Makes run() close the websocket."""
        self._close_requested.set()

    async def run(self) -> None:
        """Forwards until either side has closed."""
        directions = (
            _Direction(self._client, self._instance, is_masked=True, is_websocket=self._is_websocket),
            _Direction(self._instance, self._client, is_masked=False, is_websocket=self._is_websocket),
        )
        self._client.on_end = directions[0].forward_buffer  # A disconnect clears the client's buffer.
        tasks = [asyncio.create_task(direction.copy()) for direction in directions]
        tasks.append(asyncio.create_task(self._close_on_request(directions)))
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            self._client.on_end = None
            directions[1].forward_buffer()
            if not self._close_requested.is_set():
                # The remaining side may still send, which would reset a closed socket that has data left.
                self._client.awaits_delivery = self._instance.awaits_delivery = True

    async def _close_on_request(self, directions: tuple[_Direction, ...]) -> None:
        """Returns CLOSE_TIMEOUT_S after a close was requested. run() ends earlier if a side closes."""
        await self._close_requested.wait()
        for direction in directions:
            direction.close()
        await asyncio.sleep(CLOSE_TIMEOUT_S)
        self._client.close(0.0)
