"""Keeps the requests of an external proxy from instances that do not accept their route. Pure.

    Directory ─► RoutePools ─► Directory in which routes lead to pools ─► HAProxy, Traefik, templates, xDS, DNS

External proxies know only routes and services. A *pool* is a derived service that consists of the instances that
accept one route. An operator's route applies to its whole service, and has no pool. The preferred zone and the standbys
of a traffic split are chosen for each pool. The built-in proxy needs no pools, because it checks each request.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence, Set

from kvstore.services.routing.candidates import candidates
from kvstore.services.routing.directory import Directory, DirectoryUpdate
from kvstore.shared.instance import Instance
from kvstore.shared.routes import Route, RouteTable
from kvstore.shared.shares import TrafficSplit


def pool_name(service: str, route: Route) -> str:
    """Returns the name of a route's pool, which is the same in every router."""
    return f"{service}--{hashlib.sha256(str(route).encode()).hexdigest()[:10]}"


class RoutePools:
    """Passes on a directory in which every announced route leads only to instances that accept it."""

    def __init__(self, pass_on: DirectoryUpdate, *, always: bool = False, zone: str = "") -> None:
        """By default, a route leads to its service while all ready instances accept the route, and routes with the
        same instances share a pool. The proxy must then change the route before it adds an instance to the service.
        With `always`, each route has its own pool at all times, so the order of changes does not matter. See in_zone()
        for `zone`."""
        self._pass_on = pass_on
        self._always = always
        self._zone = zone
        self._derived = Directory()
        self._table = RouteTable()  # the routes of the last update
        self._routes: dict[str, set[Route]] = {}  # the announced routes of each service
        self._pools: dict[str, set[str]] = {}  # the names of each service's pools

    def update(self, directory: Directory, changed: Set[str]) -> None:
        """Applies a change. This method is a DirectoryUpdate."""
        derived, table, services = self._derived, directory.routes, set(changed)
        targets: dict[Route, str] = {}
        for route, before, after in table.changes_since(self._table):
            self._routes.get(before, set()).discard(route)
            if table.is_announced(route):
                self._routes.setdefault(after, set()).add(route)
            targets[route] = after
            services.update(filter(None, (before, after)))
        changed_names = set(changed)
        for service in services:
            instances = directory.services.get(service, ())
            split = directory.splits.get(service)
            pools = self._assign(service, instances, split, targets)
            gone = self._pools.pop(service, set()) - pools.keys()
            preferred = candidates(None, instances, split, self._zone).instances
            for name, members in {service: preferred, **dict.fromkeys(gone, ()), **pools}.items():
                if self._store(name, members):
                    changed_names.add(name)
            for name in gone:
                del derived.pools[name]
            if pools:
                derived.pools.update(dict.fromkeys(pools, service))
                self._pools[service] = set(pools)
        # The table is replaced only if it differs, because a new table makes a proxy compare all its routes.
        if table is not self._table or any(
            derived.routes.owner(route) != name for route, name in targets.items()
        ):
            derived.routes = derived.routes.with_owners(
                targets, {route for route in targets if table.is_announced(route)}
            )
        self._table, derived.is_restricted = table, directory.is_restricted
        self._pass_on(derived, changed_names)

    def _assign(
        self,
        service: str,
        instances: Sequence[Instance],
        split: TrafficSplit | None,
        targets: dict[Route, str],
    ) -> dict[str, Sequence[Instance]]:
        """Sets the target of each of the service's announced routes, and returns the pools that they need."""
        if not self._routes.get(service):
            self._routes.pop(service, None)
            return {}
        pools: dict[str, Sequence[Instance]] = {}
        names = (
            {}
            if self._always
            else {_weights(candidates(None, instances, split, self._zone).instances): service}
        )
        for route in sorted(self._routes[service], key=str):
            members = candidates(route, instances, split, self._zone).instances
            name = pool_name(service, route)
            targets[route] = name if self._always else names.setdefault(_weights(members), name)
            if targets[route] == name:
                pools[name] = members
        return pools

    def _store(self, name: str, instances: Sequence[Instance]) -> bool:
        """Sets the instances of a service or pool, and returns whether they have changed."""
        before = self._derived.services.pop(name, ())
        if instances:
            self._derived.services[name] = instances
        return before is not instances and list(before) != list(instances)


def _weights(instances: Sequence[Instance]) -> tuple[tuple[str, int], ...]:
    return tuple((instance.id, instance.weight) for instance in instances if instance.is_ready)
