"""Keeps the held requests, and limits their number and memory.

A held request is routed again whenever its service or the routes change. Its body stays unread, apart from what its
connection buffers anyway.
"""

import asyncio
from collections.abc import Iterable
from typing import Final

from kvstore.services.proxy.connection import STALLED_BYTES
from kvstore.services.proxy.messages import Request

MAX_REQUESTS: Final = 2048
MAX_BYTES: Final = 128 << 20
"""The limits for all held requests. A service may use only as much as remains free, which leaves room for others."""


class _Queue:
    """The held requests of one service."""

    def __init__(self) -> None:
        self.events: dict[asyncio.Event, None] = {}  # in the order of arrival
        self.size_bytes = 0


class HeldRequests:
    """The requests that are waiting, by service. Those whose route has no owner count as the service ""."""

    def __init__(self) -> None:
        self.count = 0
        self.size_bytes = 0
        self._queues: dict[str, _Queue] = {}
        self._is_closed = False

    async def wait(self, service: str, request: Request, timeout_s: float, max_descriptors: int) -> bool:
        """Waits for a release or the timeout. Returns False immediately if the request cannot be held."""
        queue = self._queues.get(service) or _Queue()
        size_bytes = request.connection.memory_bytes()
        if not request.is_complete:  # More of the body may arrive during the wait.
            size_bytes += STALLED_BYTES if request.length is None else min(request.length, STALLED_BYTES)
        if (
            self._is_closed
            or len(queue.events) >= min(MAX_REQUESTS - self.count, max_descriptors // 2)
            or queue.size_bytes + size_bytes > MAX_BYTES - self.size_bytes
        ):
            return False
        released = asyncio.Event()
        timer = asyncio.get_running_loop().call_later(max(timeout_s, 0.0), released.set)
        self._queues[service] = queue
        queue.events[released] = None
        queue.size_bytes += size_bytes
        self.size_bytes += size_bytes
        self.count += 1
        try:
            await released.wait()
        finally:
            timer.cancel()
            del queue.events[released]
            queue.size_bytes -= size_bytes
            self.size_bytes -= size_bytes
            self.count -= 1
            if not queue.events:
                del self._queues[service]
        return True

    def release(self, services: Iterable[str]) -> None:
        for service in services:
            if service in self._queues:
                for event in self._queues[service].events:
                    event.set()

    def release_all(self) -> None:
        self.release(self._queues)

    def close(self) -> None:
        """Releases all requests, and holds no more."""
        self._is_closed = True
        self.release_all()
