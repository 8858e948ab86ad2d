"""Decides which instances of a service may receive the requests of a route. Pure.

Invariant: a request goes only to an instance that accepts its route, unless an operator has set the route for the
whole service. The route options of other instances do not apply to the request either.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from typing import Final

from kvstore.services.routing.builtin.route_options import RouteOptions
from kvstore.shared.instance import Instance, accepts_every_route, accepts_route
from kvstore.shared.routes import Route
from kvstore.shared.shares import Standby

EVERY_ROUTE: Final = ""
"""Stands for the routes of an instance that accepts every route."""

log = logging.getLogger(__name__)


class Audience:
    """The instances that may receive a request: all but `excluded_ids`. `options` is None unless they have some."""

    def __init__(
        self, service: str, instances: Sequence[Instance], excluded_ids: frozenset[str], route: str = ""
    ) -> None:
        members = [instance for instance in instances if instance.id not in excluded_ids]
        self.excluded_ids = excluded_ids
        self.options = (
            RouteOptions(service, members, route) if any(one.has_route_options for one in members) else None
        )


class Listings:
    """The routes that the instances of one service list. Times are in seconds."""

    def __init__(
        self, service: str, is_for_all: Callable[[Route], bool], hold_s: float, started_at: float
    ) -> None:
        self._service = service
        self._is_for_all = is_for_all
        self._hold_s = hold_s
        self._started_at = started_at
        self._instances: Sequence[Instance] = ()
        self._everyone = Audience(service, (), frozenset())
        self._audiences: dict[str, Audience] = {}  # by route; computed on demand
        self._has_warned = False
        self._served: set[str] = set()  # the routes that a usable instance lists
        self._lost_at: dict[str, float] = {}  # when the routes of the last hold_s seconds ceased to be served

    def update(self, instances: Sequence[Instance], now: float) -> None:
        self._instances, self._audiences = instances, {}
        self._everyone = Audience(self._service, instances, frozenset())
        usable = [one for one in instances if (one.is_ready and one.weight) or isinstance(one, Standby)]
        served = {route for instance in usable for route in instance.routes}
        if any(accepts_every_route(instance) for instance in usable):
            served.add(EVERY_ROUTE)
        self._lost_at = {route: at for route, at in self._lost_at.items() if now - at < self._hold_s}
        for route in self._served - served:
            self._lost_at[route] = now
        self._served = served
        if self._everyone.options is None or not self._everyone.options.is_redirect_disputed:
            self._has_warned = False

    def warn_of_dispute(self) -> None:
        """Logs, once per dispute, that a request was not redirected because its instances disagree."""
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "%s is not redirected until all its ready instances name the same host", self._service
            )

    def audience(self, route: Route | None) -> Audience:
        """Returns the audience of a route. A request without a route may go to every instance."""
        if route is None:
            return self._everyone
        listers = self._listers(route.host + route.path)
        return self._everyone if listers is self._everyone or self._is_for_all(route) else listers

    def _listers(self, route: str) -> Audience:
        audience = self._audiences.get(route)
        if audience is None:
            excluded_ids = frozenset(
                instance.id for instance in self._instances if not accepts_route(instance, route)
            )
            audience = (
                Audience(self._service, self._instances, excluded_ids, route)
                if excluded_ids
                else self._everyone
            )
            self._audiences[route] = audience
        return audience

    def unlisted_since(self, route: Route | None) -> float | None:
        """Returns since when no usable instance has accepted a route, or math.inf if one does. Returns None if the
        route does not depend on what the instances list."""
        if route is None or self._is_for_all(route):
            return None
        return max(self._unserved_since(str(route)), self._unserved_since(EVERY_ROUTE))

    def _unserved_since(self, route: str) -> float:
        return math.inf if route in self._served else self._lost_at.get(route, self._started_at)
