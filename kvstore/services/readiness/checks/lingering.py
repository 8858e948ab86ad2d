"""Closes the connections of HTTP checks without resetting them.

A check needs only the status line. If it then closed its socket, the kernel would answer the rest of the response with
a reset, and the application would log a broken pipe. The check therefore closes only its sending side, and the rest is
discarded in the background. The same applies to a response that arrives after the check has timed out.

Many servers, such as Node.js and nginx, abandon a request when the client closes its sending side. One connection at a
time therefore stays fully open until its late response arrives, which distinguishes a slow server from a hung one.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

CONNECTIONS_MAX = 32
"""The number of connections that one check keeps open at most, so that a hung server cannot use up descriptors."""
DISCARDED_BYTES_MAX = 1 << 20
"""The bytes that are read from one connection at most, because a response may be endless."""

ReadResponse = Callable[[asyncio.StreamReader], Awaitable[None]]


class LingeringConnections:
    """The connections of one check that wait for the server to close them."""

    def __init__(self) -> None:
        self._writers: dict[asyncio.Task[None], asyncio.StreamWriter] = {}
        self._awaited: asyncio.Task[None] | None = None  # the task of the connection that may be fully open

    def add(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        timeout_s: float,
        read_late: ReadResponse | None = None,
    ) -> None:
        """Closes a connection after the server has closed it, or after `timeout_s`. If the response has not arrived
        yet, `read_late` is called to read its beginning."""
        if len(self._writers) >= CONNECTIONS_MAX:
            self._abort(next(iter(self._writers)))
        stays_open = read_late is not None and self._awaited not in self._writers
        task = asyncio.create_task(
            _discard(reader, writer, timeout_s, read_late, stays_open), name="lingering close"
        )
        if stays_open:
            self._awaited = task
        self._writers[task] = writer
        task.add_done_callback(self._abort)

    def close(self) -> None:
        """Closes all connections immediately."""
        for task in list(self._writers):
            self._abort(task)

    def _abort(self, task: asyncio.Task[None]) -> None:
        task.cancel()
        if (writer := self._writers.pop(task, None)) is not None:
            writer.transport.abort()


async def _discard(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    timeout_s: float,
    read_late: ReadResponse | None,
    stays_open: bool,
) -> None:
    with contextlib.suppress(OSError):  # includes TimeoutError
        async with asyncio.timeout(timeout_s):
            if not stays_open:
                _stop_sending(writer)
            if read_late is not None:
                await read_late(reader)
            if stays_open:
                _stop_sending(writer)
            remaining = DISCARDED_BYTES_MAX
            while data := await reader.read(remaining):
                remaining -= len(data)


def _stop_sending(writer: asyncio.StreamWriter) -> None:
    if not writer.is_closing() and writer.can_write_eof():
        writer.write_eof()
