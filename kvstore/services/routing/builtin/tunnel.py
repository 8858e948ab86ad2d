"""Forwards a websocket: after the handshake, bytes go both ways unchanged.

Subprotocols, extensions, fragments, pings and close codes are therefore left to the two ends. Each side is read only as
fast as the other accepts data. When the proxy itself has to end a websocket, it sends each side a close frame with code
1001 (going away), between two frames, and gives them CLOSE_TIMEOUT_S to close.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Any

import aiohttp
from aiohttp import web
from aiohttp.http import StreamWriter

from kvstore.services.routing.builtin.frames import GOING_AWAY, FrameTracker, close_frame
from kvstore.services.routing.builtin.headers import WEBSOCKET, response_headers

BUFFER_BYTES = 64 * 1024
CLOSE_TIMEOUT_S = 1.0


class _RawParser:
    """Replaces aiohttp's HTTP parser on a connection, and puts all bytes into a StreamReader, which has flow
    control."""

    def __init__(self, reader: aiohttp.StreamReader) -> None:
        self._reader = reader

    def feed_data(self, data: bytes) -> tuple[bool, bytes]:
        self._reader.feed_data(data)
        return False, b""

    def feed_eof(self) -> None:
        self._reader.feed_eof()


class _Direction:
    """Copies one direction of the websocket. Once the proxy's close frame is sent, the rest is discarded: RFC 6455
    5.5.1 allows no data after it."""

    def __init__(
        self, reader: aiohttp.StreamReader, write: Callable[[bytes], Awaitable[None]], *, is_masked: bool
    ) -> None:
        self._reader = reader
        self._write = write
        self._close_frame = close_frame(GOING_AWAY, is_masked=is_masked)
        self._frames = FrameTracker()
        self._is_closing = False  # the close frame goes out at the next frame boundary
        self._is_close_sent = False

    async def copy(self) -> None:
        """Returns when the source has closed, or the destination accepts no more."""
        with contextlib.suppress(ConnectionError):
            while data := await self._reader.readany():
                if not self._is_closing:
                    self._frames.feed(data)
                    await self._write(data)
                elif not self._is_close_sent:
                    await self._write_last(data)

    async def close(self) -> None:
        self._is_closing = True
        if self._frames.at_boundary:
            await self._write_last(b"")

    async def _write_last(self, data: bytes) -> None:
        """Writes data up to the frame boundary and then the close frame; all of data if it has no boundary."""
        end = self._frames.feed_to_boundary(data)
        self._is_close_sent = end is not None
        await self._write(data if end is None else data[:end] + self._close_frame)


class Tunnel:
    """One websocket, from the moment an instance accepted the handshake with status 101."""

    def __init__(self, request: web.BaseRequest, answer: aiohttp.ClientResponse) -> None:
        self._request = request
        self._answer = answer
        self._close_requested = asyncio.Event()

    def request_close(self) -> None:
        """Makes run() close the websocket."""
        self._close_requested.set()

    async def run(self) -> web.StreamResponse:
        """Completes the handshake and forwards until either side has closed."""
        headers = response_headers(self._answer)
        headers.update(WEBSOCKET)
        response = web.StreamResponse(status=101, reason=self._answer.reason, headers=headers)
        response.force_close()
        with contextlib.suppress(ConnectionError):
            await response.prepare(self._request)
            connection = self._answer.connection
            if connection is not None and connection.protocol is not None:
                await self._forward(response, connection.protocol)
        return response

    async def _forward(self, response: web.StreamResponse, instance: Any) -> None:
        """Copies both directions. `instance` is aiohttp's protocol object for the connection to the instance."""
        loop = asyncio.get_running_loop()
        client: Any = self._request.protocol
        instance.read_timeout = None  # a websocket may be idle indefinitely
        from_client = aiohttp.StreamReader(client, BUFFER_BYTES, loop=loop)
        from_instance = aiohttp.StreamReader(instance, BUFFER_BYTES, loop=loop)
        client.set_parser(_RawParser(from_client))
        instance.set_parser(_RawParser(from_instance), from_instance)
        directions = (
            _Direction(from_client, StreamWriter(instance, loop).write, is_masked=True),
            _Direction(from_instance, response.write, is_masked=False),
        )
        tasks = [asyncio.ensure_future(direction.copy()) for direction in directions]
        tasks.append(asyncio.ensure_future(self._close_on_request(directions)))
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _close_on_request(self, directions: tuple[_Direction, ...]) -> None:
        """Returns CLOSE_TIMEOUT_S after a close was requested. _forward() ends earlier if a side closes."""
        await self._close_requested.wait()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                await asyncio.gather(*(direction.close() for direction in directions), return_exceptions=True)
                await asyncio.Event().wait()  # until the timeout
        transport = self._request.transport
        if transport is not None and transport.get_write_buffer_size():
            transport.abort()  # the client is not reading, so close() would wait forever
