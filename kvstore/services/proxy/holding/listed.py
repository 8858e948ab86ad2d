"""Derives the state of each route that a service's instances list from the changes of those instances. Pure."""

from collections.abc import Sequence, Set
from enum import Enum, auto
from typing import Final

from kvstore.catalog.candidates import covering_routes
from kvstore.catalog.instance import Instance
from kvstore.catalog.routes import Route
from kvstore.catalog.shares import TrafficSplit, has_share
from kvstore.shared.system.local_instances import WITHDRAWN

EVERY_ROUTE: Final = ""
"""Stands for the routes of an instance that serves all routes."""


class Phase(Enum):
    SERVING = auto()  # A usable instance or a standby lists the route.
    EMPTY = auto()  # None does. The last one was a standby, or also listed a wider route.
    RESTARTING = auto()  # The last one listed no wider route, so it was a separate application.
    REPLACED = auto()  # After RESTARTING, it was drained or dropped the route, or a new cover became ready.


class RouteState:
    """The phase that a route has been in since the time `since`. A restart knows the instances that it awaits."""

    def __init__(self, phase: Phase, since: float, instance_ids: Set[str] = frozenset()) -> None:
        self.phase, self.since, self.instance_ids = phase, since, instance_ids


class ListedRoutes:
    """Keeps one state for each route that a usable instance or a standby lists, or has listed within `hold_s`."""

    def __init__(self, hold_s: float, initial: RouteState) -> None:
        """`initial` is the state of all other routes."""
        self.has_restart = False  # whether any route is RESTARTING
        self._hold_s = hold_s
        self._initial = initial
        self._states: dict[str, RouteState] = {}
        self._counts: dict[str, int] = {}  # of the usable instances and standbys, by route
        # The recently removed records by ID, oldest first. An instance that returns is not new.
        self._departed: dict[str, tuple[float, Instance]] = {}

    def state(self, route: str) -> RouteState:
        """Returns the state of a route if only the instances that list exactly this route count."""
        return self._states.get(route, self._initial)

    def count(self, route: str) -> int:
        """Returns how many usable instances and standbys list exactly this route."""
        return self._counts.get(route, 0)

    def update(
        self, removed: Sequence[Instance], added: Sequence[Instance], split: TrafficSplit | None, now: float
    ) -> None:
        """A changed instance has its old record in `removed`, and its new record in `added`."""
        self._remember(removed, now)
        for instance in added:
            for route in _served_routes(instance):
                self._counts[route] = self.count(route) + 1
                if self._counts[route] == 1:
                    self._states[route] = RouteState(Phase.SERVING, now)
        leaving: dict[str, list[Instance]] = {}
        for instance in removed:
            for route in _served_routes(instance):
                self._counts[route] -= 1
                leaving.setdefault(route, []).append(instance)
        for route, last in leaving.items():
            if not self._counts[route]:
                del self._counts[route]
                ids = {one.id for one in last if has_share(one, split) and not _covers(one, route)}
                self._states[route] = RouteState(Phase.RESTARTING if route and ids else Phase.EMPTY, now, ids)
        self.has_restart = False
        for route in self._states.keys() - self._counts.keys():
            state = self._states[route]
            if now >= state.since + self._hold_s:
                del self._states[route]
            elif state.phase is Phase.RESTARTING:
                if any(self._ends_restart(one, route, state, split) for one in added):
                    self._states[route] = RouteState(Phase.REPLACED, state.since)
                else:
                    self.has_restart = True

    def _remember(self, removed: Sequence[Instance], now: float) -> None:
        while self._departed:
            oldest_id = next(iter(self._departed))
            if now < self._departed[oldest_id][0] + self._hold_s:
                break
            del self._departed[oldest_id]
        for instance in removed:
            self._departed.pop(instance.id, None)
            self._departed[instance.id] = now, instance

    def _ends_restart(
        self, added: Instance, route: str, state: RouteState, split: TrafficSplit | None
    ) -> bool:
        """Returns whether a record shows that the route's instance was drained, has dropped it, or is replaced."""
        if added.id in state.instance_ids:
            return added.answer != WITHDRAWN  # A local announcer reports a stopped instance as draining.
        earlier = self._departed.get(added.id)
        is_new = earlier is None or not _covers(earlier[1], route)
        return is_new and added.is_ready and has_share(added, split) and _covers(added, route)


def _served_routes(instance: Instance) -> set[str]:
    if not instance.is_usable:
        return set()
    return {EVERY_ROUTE} if instance.serves_all_routes else set(instance.routes)


def _covers(instance: Instance, route: str) -> bool:
    """Returns whether an instance lists another route that matches all requests of this route."""
    host, slash, path = route.partition("/")
    return any(text in instance.routes for text in covering_routes(Route(host, slash + path))[1:])
