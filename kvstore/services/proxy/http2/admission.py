"""Delays the requests of an HTTP/2 connection while the proxy is short of memory, and at no other time.

Every connection counts with what it holds. An active stream also counts as a stalled connection, because the kernel
buffers its response even if the proxy does not read it. Above the limit, a connection gets as many requests as a
browser would send over HTTP/1.1, not counting long polls, idle event streams and downloads whose window is closed.
"""

import asyncio
import logging
import math
from collections import deque
from typing import Final

from kvstore.services.proxy.clients import WARNING_S
from kvstore.services.proxy.http2.stream import Stream, active_streams
from kvstore.services.proxy.proxy import BuiltinProxy

PARALLEL_REQUESTS: Final = 6  # a browser's connections to one host in HTTP/1.1
CHECK_S: Final = 0.1  # the time between two checks while a request waits
MAX_PAUSE_S: Final = 5.0  # the longest time between two admissions, so that long downloads starve no request

log = logging.getLogger(__name__)
_pruned_at = _warned_at = -math.inf  # Clients.warn() would suppress the warning about closed connections.


class Admission:
    """The requests of one connection that wait to be forwarded, in the order of their arrival."""

    def __init__(self, proxy: BuiltinProxy, streams: dict[int, Stream]) -> None:
        self._proxy = proxy
        self._streams = streams
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[Stream] = deque()
        self._admitted_at = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def must_wait(self, busy_count: int) -> bool:
        """Returns whether a new request has to call wait(). `busy_count` is the connection's requests in progress."""
        return bool(self._waiting) or (busy_count >= PARALLEL_REQUESTS and not self._has_memory())

    async def wait(self, stream: Stream) -> None:
        global _warned_at
        if not self._waiting:
            self._admitted_at = self._loop.time()
            if self._admitted_at >= _warned_at + WARNING_S:
                _warned_at, limit_mib = self._admitted_at, self._proxy.clients.max_memory_bytes >> 20
                log.warning("delaying HTTP/2 requests: connections need over %d MiB of memory", limit_mib)
        stream.admission = self._loop.create_future()
        self._waiting.append(stream)
        if self._timer is None:
            self._timer = self._loop.call_later(CHECK_S, self._check)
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
        if not self._proxy.is_stopping:
            count -= sum([stream.is_active(now, needs_window=True) for stream in self._streams.values()])
        while self._waiting and (count > 0 or now >= self._admitted_at + MAX_PAUSE_S or self._has_memory()):
            stream = self._waiting.popleft()
            stream.await_response()
            self._admitted_at, count = now, count - 1
            if stream.admission is not None and not stream.admission.done():
                stream.admission.set_result(None)

    def _has_memory(self) -> bool:
        global _pruned_at
        now = self._loop.time()
        if now >= _pruned_at + CHECK_S:
            _pruned_at = now
            idle = [stream for stream in active_streams if not stream.is_active(now, needs_window=False)]
            active_streams.difference_update(idle)
        return not self._proxy.clients.could_exhaust_memory(len(active_streams))

    def _check(self) -> None:
        self.admit()
        self._timer = self._loop.call_later(CHECK_S, self._check) if self._waiting else None
