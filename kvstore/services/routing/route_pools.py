"""Keeps the requests of an external proxy from instances that do not accept their route. Pure.

    Directory ─► RoutePools ─► Directory in which routes lead to pools ─► HAProxy, Traefik, templates, xDS, DNS

External proxies know only routes and services. A *pool* is a derived service that consists of the instances that
accept one route. An operator's route applies to its whole service, and has no pool. The preferred zone and the standbys
of a traffic split are chosen for each pool. The built-in proxy needs no pools, because it checks each request.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence, Set
from dataclasses import replace

from kvstore.services.routing.directory import Directory, DirectoryUpdate
from kvstore.shared.instance import DEFAULT_WEIGHT, Instance, accepts_route
from kvstore.shared.routes import Route, RouteTable
from kvstore.shared.shares import Standby


def pool_name(service: str, route: Route) -> str:
    """Returns the name of a route's pool, which is the same in every router."""
    return f"{service}--{hashlib.sha256(str(route).encode()).hexdigest()[:10]}"


def in_zone(instances: Sequence[Instance], zone: str) -> Sequence[Instance]:
    """Returns the zone's instances if one of them is ready with a weight above 0, and otherwise all instances.

    The zone's total weight is ignored, so its last instance gets all of the zone's traffic. Draining instances are
    always included, because they get no new requests.
    """
    if not zone or not any(one.zone == zone and one.is_ready and one.weight for one in instances):
        return instances
    return [instance for instance in instances if instance.zone == zone or not instance.is_ready]


def _with_standbys(instances: Sequence[Instance]) -> Sequence[Instance]:
    """Gives the standbys a weight if no other instance can take requests."""
    if any(instance.is_ready and instance.weight for instance in instances):
        return instances
    return [replace(one, weight=DEFAULT_WEIGHT) if isinstance(one, Standby) else one for one in instances]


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
            pools = self._assign(service, instances, targets)
            gone = self._pools.pop(service, set()) - pools.keys()
            preferred = in_zone(instances, self._zone)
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
        self, service: str, instances: Sequence[Instance], targets: dict[Route, str]
    ) -> dict[str, Sequence[Instance]]:
        """Sets the target of each of the service's announced routes, and returns the pools that they need."""
        if not self._routes.get(service):
            self._routes.pop(service, None)
            return {}
        pools: dict[str, Sequence[Instance]] = {}
        names = {} if self._always else {_ready_ids(in_zone(instances, self._zone)): service}
        for route in sorted(self._routes[service], key=str):
            text = str(route)
            accepting = [instance for instance in instances if accepts_route(instance, text)]
            members = in_zone(_with_standbys(accepting), self._zone)
            name = pool_name(service, route)
            targets[route] = name if self._always else names.setdefault(_ready_ids(members), name)
            if targets[route] == name:
                pools[name] = members
        return pools

    def _store(self, name: str, instances: Sequence[Instance]) -> bool:
        """Sets the instances of a service or pool, and returns whether they have changed."""
        before = self._derived.services.pop(name, ())
        if instances:
            self._derived.services[name] = instances
        return before is not instances and list(before) != list(instances)


def _ready_ids(instances: Sequence[Instance]) -> tuple[str, ...]:
    return tuple(instance.id for instance in instances if instance.is_ready)
