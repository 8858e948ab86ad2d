"""Closes the connections of HTTP checks without resetting them.

A check needs only the status line. If it then closed its socket, the kernel would answer the rest of the response with
a reset, and the application would log a broken pipe. The check therefore closes only its sending side, and the rest is
discarded in the background. The same applies to a response that arrives after the check has timed out.
"""

import asyncio
import contextlib

CONNECTIONS_MAX = 32
"""The number of connections that one check keeps open at most, so that a hung server cannot use up descriptors."""
DISCARDED_BYTES_MAX = 1 << 20
"""The bytes that are read from one connection at most, because a response may be endless."""


class LingeringConnections:
    """The connections of one check that wait for the server to close them."""

    def __init__(self) -> None:
        self._writers: dict[asyncio.Task[None], asyncio.StreamWriter] = {}

    def add(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, timeout_s: float) -> None:
        """Closes a connection after the server has closed it, or after `timeout_s`."""
        if len(self._writers) >= CONNECTIONS_MAX:
            self._abort(next(iter(self._writers)))
        task = asyncio.create_task(_discard(reader, writer, timeout_s), name="lingering close")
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


async def _discard(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, timeout_s: float) -> None:
    with contextlib.suppress(OSError):  # includes TimeoutError
        if not writer.is_closing() and writer.can_write_eof():
            writer.write_eof()
        remaining = DISCARDED_BYTES_MAX
        async with asyncio.timeout(timeout_s):
            while data := await reader.read(remaining):
                remaining -= len(data)
