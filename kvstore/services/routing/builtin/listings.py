"""Caches the candidates (candidates.py) of a service's routes, and remembers when each route lost them. Pure."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from typing import Final

from kvstore.services.routing.builtin.balance import LoadBalancer, Rotation
from kvstore.services.routing.builtin.route_options import RouteOptions
from kvstore.services.routing.builtin.upstreams import Upstream
from kvstore.services.routing.candidates import Candidates, candidates, covering_routes
from kvstore.shared.instance import Instance
from kvstore.shared.routes import Route
from kvstore.shared.shares import TrafficSplit

EVERY_ROUTE: Final = ""
"""Stands for the routes of an instance that serves all routes."""

log = logging.getLogger(__name__)


class Audience:
    """The candidates of a route, with their rotation. `options` is None unless they have route options."""

    def __init__(
        self, service: str, chosen: Candidates, rotation: Rotation[Upstream], route: str = ""
    ) -> None:
        self.candidates = chosen
        self.is_covered = chosen.is_covered
        self.rotation = rotation
        has_options = any(instance.has_route_options for instance in chosen.instances)
        self.options = RouteOptions(service, chosen.instances, route) if has_options else None


class Listings:
    """The routes that the instances of one service list. Times are in seconds."""

    def __init__(
        self,
        service: str,
        balancer: LoadBalancer[Upstream],
        is_for_all: Callable[[Route], bool],
        hold_s: float,
        started_at: float,
    ) -> None:
        self._service = service
        self._balancer = balancer
        self._is_for_all = is_for_all
        self._hold_s = hold_s
        self._started_at = started_at
        self._instances: Sequence[Instance] = ()
        self._split: TrafficSplit | None = None
        self._everyone = Audience(service, candidates(None, (), None), balancer.rotation)
        self._audiences: dict[str, Audience] = {}  # by route; computed on demand
        # A listed route's rotation outlasts updates, because a new one always begins with the same instance.
        self._rotations: dict[str, Rotation[Upstream]] = {}
        self._has_warned = False
        self._listed_at: dict[
            str, float
        ] = {}  # since when a usable instance or a standby has listed each route
        self._lost_at: dict[str, float] = {}  # when the routes of the last hold_s seconds ceased to be listed

    def update(self, instances: Sequence[Instance], split: TrafficSplit | None, now: float) -> list[Upstream]:
        """Replaces the instances, also in the balancer. Returns the upstreams that are no longer used."""
        self._instances, self._split, self._audiences = instances, split, {}
        everyone = candidates(None, instances, split)
        self._everyone = Audience(self._service, everyone, self._balancer.rotation)
        ready = [instance for instance in instances if instance.is_ready and instance.weight]
        listed = {route for instance in ready for route in instance.routes}
        if any(instance.serves_all_routes for instance in ready):
            listed.add(EVERY_ROUTE)
        self._lost_at = {route: at for route, at in self._lost_at.items() if now - at < self._hold_s}
        self._lost_at.update({route: now for route in self._listed_at if route not in listed})
        self._listed_at = {route: self._listed_at.get(route, now) for route in listed}
        self._rotations = {route: kept for route, kept in self._rotations.items() if route in listed}
        if self._everyone.options is None or not self._everyone.options.is_redirect_disputed:
            self._has_warned = False
        return self._balancer.set_instances(everyone.instances, everyone.standby_ids)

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
        audience = self._audiences.get(route.host + route.path)
        if audience is None:
            audience = self._audiences[str(route)] = self._new_audience(route)
        return self._everyone if audience is self._everyone or self._is_for_all(route) else audience

    def _new_audience(self, route: Route) -> Audience:
        chosen = candidates(route, self._instances, self._split)
        if len(chosen.instances) == len(self._instances):
            return (
                Audience(self._service, chosen, self._balancer.rotation)
                if chosen.is_covered
                else self._everyone
            )
        rotation = self._rotations.setdefault(str(route), Rotation(self._balancer))
        rotation.assign(chosen.instances, chosen.standby_ids)
        return Audience(self._service, chosen, rotation, str(route))

    def gap_since(self, route: Route | None) -> float | None:
        """Returns since when a route has had no candidate, or math.inf if it has one. Returns None if the route does
        not depend on what the instances list."""
        if route is None or self._is_for_all(route):
            return None
        return max(self.unlisted_since(text) for text in (EVERY_ROUTE, *covering_routes(route)))

    def unlisted_since(self, route: str) -> float:
        """Returns since when no usable instance or standby has listed exactly this route, or math.inf if one does."""
        return math.inf if route in self._listed_at else self._lost_at.get(route, self._started_at)

    def listed_since(self, route: str) -> float:
        """Returns since when a usable instance or a standby has listed exactly this route, or -math.inf."""
        return self._listed_at.get(route, -math.inf)
