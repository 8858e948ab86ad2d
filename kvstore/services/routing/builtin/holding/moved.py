"""Keeps the gap of a route that has lost or changed its owner. Pure."""

from __future__ import annotations

import heapq
from collections.abc import Callable

from kvstore.services.routing.builtin.holding.states import Moved, RouteState, Serving
from kvstore.shared.routes import Route, RouteTable


class MovedRoutes:
    """Remembers the gaps of routes that have recently lost or changed their owner."""

    def __init__(self, hold_s: float) -> None:
        self.states: dict[Route, Moved] = {}
        self._hold_s = hold_s
        self._table = RouteTable()  # the routes in `states`, with their previous owners
        self._expiries: list[tuple[float, str, str]] = []  # a heap of (time, host, path)

    def update(
        self, old: RouteTable, new: RouteTable, state_of: Callable[[str, Route], RouteState], now: float
    ) -> None:
        """`state_of` returns the state that a route has with the instances of a service."""
        moved: dict[Route, str] = {}
        for route, before, after in new.changes_since(old):
            if before and before != after:
                state, earlier = state_of(before, route), self.states.pop(route, None)
                # A route that a working service gives up, and that no other takes, was removed on purpose.
                if after or not isinstance(state, Serving):
                    since = now if isinstance(state, Serving) else state.since
                    since = since if earlier is None else max(since, earlier.since)
                    self.states[route] = Moved(since)
                    heapq.heappush(self._expiries, (since + self._hold_s, route.host, route.path))
                moved[route] = before if route in self.states else ""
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
            state = self.states.get(route)
            if state is not None and state.since + self._hold_s <= now:  # The route may have moved again.
                del self.states[route]
                self._table = self._table.with_owners({route: ""})


def _best_route(table: RouteTable, host: str, path: str) -> Route | None:
    for route, _ in table.for_host(host):
        if route.matches_path(path):
            return route
    return None
