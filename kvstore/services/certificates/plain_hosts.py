"""Decides which hosts are served over plain HTTP, because of the route option plain-http. Pure.

A certificate belongs to a whole host. A host is therefore plain only if every service that receives its requests asks
for that, so that no service can turn off HTTPS for another one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence, Set

from kvstore.shared.instance import Instance
from kvstore.shared.routes import RouteTable


def is_plain_host(host: str, routes: RouteTable, services: Mapping[str, Sequence[Instance]]) -> bool:
    """Returns whether a host is served over plain HTTP, given the current instances of each service."""
    return _all_owners(host, routes, lambda service: _is_plain_service(services.get(service, ())))


class PlainHosts:
    """The hosts that a proxy serves over plain HTTP. A service without instances keeps its last setting while it owns a
    route, so that restarting the service orders no certificate."""

    def __init__(self, only_service: str = "") -> None:
        """If `only_service` is given, that service receives the requests for all hosts."""
        self._only_service = only_service
        self._routes = RouteTable()
        self._services: set[str] = set()

    def __contains__(self, host: str) -> bool:
        if self._only_service:
            return self._only_service in self._services
        return _all_owners(host, self._routes, self._services.__contains__)

    def update(
        self, routes: RouteTable, services: Mapping[str, Sequence[Instance]], changed: Set[str]
    ) -> bool:
        """Applies new routes and the instances of the `changed` services. Returns whether other_hosts() may differ."""
        has_changed = routes is not self._routes
        if has_changed and self._services:
            self._services &= {*services, *routes.owners.values()}
        self._routes = routes
        for service in changed:
            instances = services.get(service)
            if instances and _is_plain_service(instances) != (service in self._services):
                self._services ^= {service}
                has_changed = True
        return has_changed

    def other_hosts(self) -> set[str]:
        """Returns the routed hosts that are not plain."""
        owners = self._routes.owners.items() if self._services else ()
        plain = {route.host for route, owner in owners if owner in self._services and route.host in self}
        return set(self._routes.hosts) - plain


def _is_plain_service(instances: Sequence[Instance]) -> bool:
    relevant_instances = [instance for instance in instances if instance.is_ready] or instances
    return bool(instances) and all(instance.plain_http for instance in relevant_instances)


def _all_owners(host: str, routes: RouteTable, is_plain: Callable[[str], bool]) -> bool:
    matches = routes.for_host(host)
    for route, service in matches:
        if not is_plain(service):
            return False
        if not route.path:
            break  # No request reaches the routes of lower precedence.
    return bool(matches)
