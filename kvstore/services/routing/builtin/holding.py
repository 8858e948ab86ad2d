"""Holds requests during a *gap*: the short time after a route has lost its last usable instance.

A held request is routed again whenever its service or the routes change. Its body stays unread, apart from what its
connection buffers anyway. Times are values of time.monotonic().
"""

from __future__ import annotations

import asyncio
import heapq
import math
from collections.abc import Callable, Iterable
from typing import Final

from kvstore.services.routing.builtin.connection import STALLED_BYTES
from kvstore.services.routing.builtin.messages import Request
from kvstore.shared.routes import Route, RouteTable

MAX_REQUESTS: Final = 2048
MAX_BYTES: Final = 128 << 20
"""The limits for all held requests. A service may use only as much as remains free, which leaves room for others."""


class Gap:
    """Why a request cannot be forwarded now. `status` and `text` are its response unless it is held."""

    def __init__(
        self, status: int, text: str, since: float, retry_s: float = math.inf, detail: str = ""
    ) -> None:
        self.status = status
        self.text = text
        self.since = since
        self.retry_s = retry_s  # finite if the store lists a ready instance, so that no update may follow
        self.detail = detail  # logged if the request fails


class MovedRoutes:
    """Remembers the gaps of routes that have recently lost or changed their owner."""

    def __init__(self, hold_s: float) -> None:
        self.since: dict[Route, float] = {}
        self._hold_s = hold_s
        self._table = RouteTable()  # the routes in `since`, with their previous owners
        self._expiries: list[
            tuple[float, str, str]
        ] = []  # a heap of times, each with a route's host and path

    def update(
        self, old: RouteTable, new: RouteTable, empty_since: Callable[[str, Route], float], now: float
    ) -> None:
        """`empty_since` returns when a service lost its last ready instance for a route, or math.inf if it has one."""
        moved: dict[Route, str] = {}
        for route, before, after in new.changes_since(old):
            if before and before != after:
                since = max(empty_since(before, route), self.since.pop(route, -math.inf))
                # A route that a working service gives up, and that no other takes, was removed on purpose.
                if since != math.inf or after:
                    self.since[route] = min(since, now)
                    heapq.heappush(self._expiries, (self.since[route] + self._hold_s, route.host, route.path))
                moved[route] = before if route in self.since else ""
        if moved:
            self._table = self._table.with_owners(moved)
        self._expire(now)

    def match(self, routes: RouteTable, host: str, path: str, now: float) -> Route | None:
        """Returns a request's moved route, unless a more specific one in `routes` matches. `host` is normalized."""
        self._expire(now)
        moved = _best_route(self._table, host, path)
        if moved is None:
            return None
        current = _best_route(routes, host, path)
        return moved if current is None or moved.precedence <= current.precedence else None

    def _expire(self, now: float) -> None:
        while self._expiries and self._expiries[0][0] <= now:
            _, host, path = heapq.heappop(self._expiries)
            route = Route(host, path)
            if self.since.get(route, math.inf) + self._hold_s <= now:  # The route may have moved again.
                del self.since[route]
                self._table = self._table.with_owners({route: ""})


def _best_route(table: RouteTable, host: str, path: str) -> Route | None:
    for route, _ in table.for_host(host):
        if route.matches_path(path):
            return route
    return None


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
        timer = asyncio.get_running_loop().call_later(timeout_s, released.set)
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
