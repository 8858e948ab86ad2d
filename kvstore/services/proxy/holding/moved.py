"""Keeps the gap of a route that has lost or changed its owner. Pure."""

import heapq
from collections.abc import Callable

from kvstore.catalog.routes import Route, RouteTable
from kvstore.services.proxy.holding.listed import Phase, RouteState


class MovedRoutes:
    """Remembers the gaps of routes that have recently lost or changed their owner."""

    def __init__(self, hold_s: float) -> None:
        self.since: dict[Route, float] = {}  # when the gap of each route began
        self._hold_s = hold_s
        self._table = RouteTable()  # the routes in `since`, with their previous owners
        self._expiries: list[tuple[float, str, str]] = []  # a heap of (time, host, path)

    def update(
        self, old: RouteTable, new: RouteTable, state_of: Callable[[str, Route], RouteState], now: float
    ) -> None:
        """`state_of` returns the state that a route has with the instances of a service."""
        moved: dict[Route, str] = {}
        for route, before, after in new.changes_since(old):
            if before and before != after:
                state, earlier = state_of(before, route), self.since.pop(route, 0.0)
                # A route that a working service gives up, and that no other takes, was removed on purpose.
                if after or state.phase is not Phase.SERVING:
                    since = self.since[route] = max(
                        now if state.phase is Phase.SERVING else state.since, earlier
                    )
                    heapq.heappush(self._expiries, (since + self._hold_s, route.host, route.path))
                moved[route] = before if route in self.since else ""
        if moved:
            self._table = self._table.with_owners(moved)
        self._expire(now)

    def match(self, routes: RouteTable, host: str, path: str, now: float) -> Route | None:
        """Returns a request's moved route, unless a more specific one in `routes` matches."""
        self._expire(now)
        moved = self._table.match_route(host, path)
        if moved is None:
            return None
        current = routes.match_route(host, path)
        return moved[0] if current is None or moved[0].precedence <= current[0].precedence else None

    def _expire(self, now: float) -> None:
        while self._expiries and self._expiries[0][0] <= now:
            _, host, path = heapq.heappop(self._expiries)
            route = Route(host, path)
            if route in self.since and self.since[route] + self._hold_s <= now:  # It may have moved again.
                del self.since[route]
                self._table = self._table.with_owners({route: ""})
