"""Presents the candidates of each route (catalog/candidates.py) to an external proxy as a service.

    Directory ─► RoutePools ─► Directory in which routes lead to pools ─► HAProxy, Traefik, templates, xDS, DNS

External proxies know only routes and services. A *pool* is a derived service that consists of the candidates of one
announced route. A pool's name includes its service, so a proxy's rules for one service never lead to another service.
"""

import contextlib
import hashlib
import math
import time
from collections.abc import Sequence, Set

from kvstore.catalog.candidates import candidates
from kvstore.catalog.instance import Instance
from kvstore.catalog.routes import InvalidRoute, Route, RouteTable, parse_route
from kvstore.services.routing.directory import Directory, DirectoryUpdate

FORMER_POOL_S = 300.0  # the minimum time for which a pool outlives its route, so that a proxy can reload


def pool_name(service: str, route: Route) -> str:
    """Returns the name of a route's pool, which is the same in every router."""
    return f"{service}--{hashlib.sha256(str(route).encode()).hexdigest()[:10]}"


class RoutePools:
    """Passes on a directory in which every announced route leads to its candidates."""

    def __init__(self, pass_on: DirectoryUpdate, *, always: bool = False, zone: str = "") -> None:
        """By default, routes with the same candidates share a pool, or use their service if it has no other instances.
        The proxy must then change a route before it adds an instance to the route's former target. With `always`, each
        route has its own pool, which exists as soon as an instance lists the route and outlives the route. Routes and
        instances may then reach the proxy in any order. See in_zone() for `zone`."""
        self._pass_on = pass_on
        self._always = always
        self._zone = zone
        self._derived = Directory()
        self._table = RouteTable()  # the routes of the last update
        self._routes: dict[str, set[Route]] = {}  # the announced routes of each service
        self._pools: dict[str, dict[Route, float]] = {}  # when each pool expires, by service and route

    def update(self, directory: Directory, changed: Set[str]) -> None:
        """Applies a change. While the change is passed on, `pools` still includes the pools that it removes."""
        derived, table, services = self._derived, directory.routes, set(changed)
        targets: dict[Route, str] = {}
        for route, before, after in table.changes_since(self._table):
            self._routes.get(before, set()).discard(route)
            if table.is_announced(route):
                self._routes.setdefault(after, set()).add(route)
            targets[route] = after
            services.update(filter(None, (before, after)))
        changed_names, gone = set(changed), set[str]()
        for service in services:
            previous = {pool_name(service, route) for route in self._pools.get(service, ())}
            members = self._assign(directory, service, targets)
            gone |= previous - members.keys()
            changed_names.update(
                name for name in {*previous, *members} if self._store(name, members.get(name, ()))
            )
            derived.pools.update(dict.fromkeys(members.keys() - {service}, service))
        # The table is replaced only if it differs, because a new table makes a proxy compare all its routes.
        if table is not self._table or any(
            derived.routes.owner(route) != name for route, name in targets.items()
        ):
            derived.routes = derived.routes.with_owners(
                targets, {route for route in targets if table.is_announced(route)}
            )
        self._table, derived.is_restricted = table, directory.is_restricted
        self._pass_on(derived, changed_names)
        for name in gone:
            derived.pools.pop(name, None)

    def _assign(
        self, directory: Directory, service: str, targets: dict[Route, str]
    ) -> dict[str, Sequence[Instance]]:
        """Sets the targets of a service's announced routes. Returns the instances of the service and of its pools."""
        instances, split = directory.services.get(service, ()), directory.splits.get(service)
        owned, previous = self._routes.get(service, set()), self._pools.pop(service, {})
        if not owned:
            self._routes.pop(service, None)
        expiries = dict.fromkeys(owned, math.inf)
        if self._always and instances and not directory.is_restricted:
            now = time.monotonic()
            expiries = {
                route: min(at, now + FORMER_POOL_S) for route, at in previous.items() if at > now
            } | expiries
            for text in {text for instance in instances for text in instance.routes}:
                with contextlib.suppress(InvalidRoute):
                    expiries[parse_route(text)] = math.inf
        if expiries:
            self._pools[service] = expiries
        members = {service: candidates(None, instances, split, self._zone).instances}
        shared_names: dict[tuple[tuple[str, int], ...], str] = {}
        for route in sorted(expiries, key=str):
            name, pool = pool_name(service, route), candidates(route, instances, split, self._zone).instances
            if not self._always and pool == members[service]:
                name = service
            elif not self._always:
                shared_names = shared_names or {_weights(members[service]): service}
                name = shared_names.setdefault(_weights(pool), name)
            members.setdefault(name, pool)
            if route in owned:
                targets[route] = name
        return members

    def _store(self, name: str, instances: Sequence[Instance]) -> bool:
        """Sets the instances of a service or pool, and returns whether they have changed."""
        before = self._derived.services.pop(name, ())
        if instances:
            self._derived.services[name] = instances
        return before is not instances and list(before) != list(instances)


def _weights(instances: Sequence[Instance]) -> tuple[tuple[str, int], ...]:
    return tuple((instance.id, instance.weight) for instance in instances if instance.is_ready)
