"""Delays the requests of an HTTP/2 connection while the proxy has more requests in progress than its memory allows.

A forwarded request costs memory even if the proxy does not read its response, because the kernel does. A crowded proxy
therefore forwards only as many requests of a connection as a browser would send over HTTP/1.1. Long polls, idle event
streams and downloads whose window is closed do not count, so they never block a connection.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

from kvstore.services.routing.builtin.http2.stream import Stream
from kvstore.services.routing.builtin.proxy import BuiltinProxy

PARALLEL_REQUESTS: Final = 6  # a browser's connections to one host in HTTP/1.1
RESPONSE_S: Final = 1.0  # how long a request counts even if its instance has sent nothing yet
CHECK_S: Final = 0.1  # the time between two checks while a request waits
MAX_PAUSE_S: Final = 5.0  # the longest time between two admissions, so that long downloads starve no request


class Admission:
    """The requests of one connection that wait to be forwarded, in the order of their arrival."""

    def __init__(self, proxy: BuiltinProxy, streams: dict[int, Stream]) -> None:
        self._proxy = proxy
        self._streams = streams
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[Stream] = deque()
        self._admitted_at = 0.0
        self._is_check_scheduled = False

    def must_wait(self, busy_count: int) -> bool:
        """Returns whether a new request has to call wait(). `busy_count` is the connection's requests in progress."""
        return bool(self._waiting) or (busy_count >= PARALLEL_REQUESTS and self._is_crowded())

    async def wait(self, stream: Stream) -> None:
        if not self._waiting:
            self._admitted_at = self._loop.time()
        stream.admission = self._loop.create_future()
        self._waiting.append(stream)
        self._schedule_check()
        try:
            await stream.admission
        except asyncio.CancelledError:
            if stream in self._waiting:
                self._waiting.remove(stream)
            raise
        finally:
            stream.admission = None

    def admit(self) -> None:
        """Resumes the requests for which there is room."""
        if not self._waiting:
            return
        now, count = self._loop.time(), PARALLEL_REQUESTS
        if self._is_crowded() and not self._proxy.is_stopping:
            for stream in self._streams.values():
                if now < stream.awaited_since + RESPONSE_S or stream.is_sending():
                    count -= 1
            if now >= self._admitted_at + MAX_PAUSE_S:
                count = max(count, 1)
        for _ in range(min(count, len(self._waiting))):
            stream = self._waiting.popleft()
            self._admitted_at = stream.awaited_since = now
            if stream.admission is not None and not stream.admission.done():
                stream.admission.set_result(None)

    def _is_crowded(self) -> bool:
        return self._proxy.clients.could_exhaust_memory(len(self._proxy.busy_connections))

    def _schedule_check(self) -> None:
        if self._waiting and not self._is_check_scheduled:
            self._is_check_scheduled = True
            self._loop.call_later(CHECK_S, self._check)

    def _check(self) -> None:
        self._is_check_scheduled = False
        self.admit()
        self._schedule_check()
