"""Caches the candidates and access rules of a service's routes (catalog/candidates.py), with their states. Pure."""

import logging
from collections.abc import Callable, Mapping, Sequence

from kvstore.catalog.candidates import Candidates, candidates, covering_routes, with_stored_rules
from kvstore.catalog.instance import Instance
from kvstore.catalog.route_rules import RouteRules, combined_rules
from kvstore.catalog.routes import Route
from kvstore.catalog.shares import TrafficSplit
from kvstore.services.proxy.balance import LoadBalancer, Rotation, difference
from kvstore.services.proxy.holding.listed import EVERY_ROUTE, ListedRoutes, Phase, RouteState
from kvstore.services.proxy.rewriting.added_headers import common_headers
from kvstore.services.proxy.route_options import RouteOptions
from kvstore.services.proxy.upstreams import Upstream

log = logging.getLogger(__name__)


class Audience:
    """The candidates of a route, with their rotation. `options` is None unless they have route options."""

    def __init__(
        self,
        service: str,
        chosen: Candidates,
        rotation: Rotation[Upstream],
        may_have_options: bool,
        route: str = "",
    ) -> None:
        self.candidates = chosen
        self.is_covered = chosen.is_covered
        self.rotation = rotation
        has_options = may_have_options and any(instance.has_route_options for instance in chosen.instances)
        self.options = RouteOptions(service, chosen.instances, route) if has_options else None
        # The headers of the proxy's own responses.
        self.headers = common_headers(chosen.instances) if has_options else ()


class Gate:
    """The access rules of a route, which are None if it is public, and the rules of its private standbys by ID."""

    def __init__(self, chosen: Candidates) -> None:
        self.rules = chosen.rules
        self.standbys: dict[str, RouteRules] = {}
        for instance in chosen.instances:
            if instance.id in chosen.standby_ids and (own := combined_rules([instance])) is not None:
                self.standbys[instance.id] = own


class Listings:
    """The routes that the instances of one service list. Times are in seconds."""

    def __init__(
        self,
        service: str,
        balancer: LoadBalancer[Upstream],
        is_for_all: Callable[[Route], bool],
        hold_s: float,
        initial: RouteState,
    ) -> None:
        self._service = service
        self._balancer = balancer
        self._is_for_all = is_for_all
        self.routes = ListedRoutes(hold_s, initial)
        self._service_state = initial  # the state of the routes that lead to all instances
        self._instances: list[Instance] = []
        self._split: TrafficSplit | None = None
        self._everyone = Audience(service, candidates(None, (), None), balancer.rotation, False)
        self._audiences: dict[str, Audience] = {}  # by route; computed on demand
        # A listed route's rotation outlasts updates, because a new one always begins with the same instance.
        self._rotations: dict[str, Rotation[Upstream]] = {}
        self._has_warned = False
        self._option_count = 0  # of the instances that have route options
        self._private_count = 0  # of the instances that have access rules
        self._stored_rules: Mapping[str, RouteRules] = {}
        self._gates: dict[str, Gate] = {}  # by route; computed on demand
        # The headers of the instance that last left each listed route, and under None of the last one to leave at all.
        self._last_headers: dict[str | None, tuple[str, ...]] = {}
        self.has_rules = False  # If it is False, every route is public.

    def set_stored_rules(self, stored: Mapping[str, RouteRules]) -> None:
        """Takes the rules that the store keeps for the service, by route. Also call it if a route changes its kind."""
        self._stored_rules, self._gates = stored, {}
        self.has_rules = self._private_count > 0 or len(stored) > 0

    def gate(self, route: Route | None) -> Gate:
        """Returns the access rules that a route has now."""
        name = "" if route is None else route.host + route.path
        gate = self._gates.get(name)
        if gate is None:
            chosen = self.audience(route).candidates
            gate = Gate(chosen if route is None else with_stored_rules(chosen, route, self._stored_rules))
            self._gates[name] = gate
        return gate

    def update(self, instances: Sequence[Instance], split: TrafficSplit | None, now: float) -> list[Upstream]:
        """Replaces the instances, also in the balancer. Returns the upstreams that are no longer used."""
        removed, added = difference(self._instances, instances)
        self.routes.update(removed, added, split, now)
        self._option_count += len([one for one in added if one.has_route_options])
        self._option_count -= len([one for one in removed if one.has_route_options])
        self._private_count += len([one for one in added if one.access is not None])
        self._private_count -= len([one for one in removed if one.access is not None])
        self.set_stored_rules(self._stored_rules)
        for instance in removed:
            if instance.headers or self._last_headers:
                for listed in (None, *([EVERY_ROUTE] if instance.serves_all_routes else instance.routes)):
                    self._last_headers[listed] = instance.headers
        self._instances, self._split, self._audiences = list(instances), split, {}
        everyone = candidates(None, instances, split)
        self._everyone = Audience(self._service, everyone, self._balancer.rotation, self._option_count > 0)
        self._rotations = {route: kept for route, kept in self._rotations.items() if self.routes.count(route)}
        if self._everyone.options is None or not self._everyone.options.is_redirect_disputed:
            self._has_warned = False
        unused = self._balancer.set_instances(everyone.instances, everyone.standby_ids)
        phase = Phase.EMPTY if self._balancer.rotation.is_empty() else Phase.SERVING
        if phase is not self._service_state.phase:
            self._service_state = RouteState(phase, now)
        return unused

    def headers(self, route: Route | None) -> tuple[str, ...]:
        """Returns the headers to add to the proxy's own responses. A route without instances keeps its last ones."""
        audience = self.audience(route)
        if audience.candidates.instances or not self._last_headers:
            return audience.headers
        if route is None:
            return self._last_headers[None]
        for listed in (*covering_routes(route), EVERY_ROUTE):
            if listed in self._last_headers:
                return self._last_headers[listed]
        return ()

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
        if self.routes.count(str(route)) + self.routes.count(EVERY_ROUTE) == len(self._instances):
            return self._everyone
        chosen = candidates(route, self._instances, self._split)
        if len(chosen.instances) == len(self._instances):
            return (
                Audience(self._service, chosen, self._balancer.rotation, self._option_count > 0)
                if chosen.is_covered
                else self._everyone
            )
        rotation = self._rotations.setdefault(str(route), Rotation(self._balancer))
        rotation.assign(chosen.instances, chosen.standby_ids)
        return Audience(self._service, chosen, rotation, self._option_count > 0, str(route))

    def state(self, route: Route | None) -> RouteState:
        """Returns whether a route is SERVING or EMPTY, if the instances of a covering route count too."""
        if route is None or self._is_for_all(route):
            return self._service_state
        states = [self.routes.state(text) for text in (EVERY_ROUTE, *covering_routes(route))]
        serving = [state for state in states if state.phase is Phase.SERVING]
        return serving[0] if serving else RouteState(Phase.EMPTY, max([state.since for state in states]))

    def restart(self, route: Route | None) -> RouteState | None:
        """Returns a route's state if it is RESTARTING and its candidates list only a covering route."""
        if route is None or not self.routes.has_restart:
            return None
        state = self.routes.state(str(route))
        return state if state.phase is Phase.RESTARTING and self.audience(route).is_covered else None
