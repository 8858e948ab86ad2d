"""Decides which hosts are served over plain HTTP, because of the route option plain-http. Pure.

A certificate belongs to a whole host. A host is therefore plain only if every service that receives its requests asks
for that, so that no service can turn off HTTPS for another one.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence, Set

from kvstore.catalog.instance import Instance
from kvstore.catalog.routes import Route, RouteTable
from kvstore.services.certificates.records import is_certifiable


def is_plain_host(host: str, routes: RouteTable, services: Mapping[str, Sequence[Instance]]) -> bool:
    """Returns whether a host is served over plain HTTP, given the current instances of each service."""
    return _all_owners(host, routes, lambda service: _is_plain_service(services.get(service, ())))


def https_hosts(routes: RouteTable, instances: Iterable[Instance]) -> list[str]:
    """Returns the routed hosts that need a certificate."""
    services: dict[str, list[Instance]] = {}
    for instance in instances:
        services.setdefault(instance.service, []).append(instance)
    return [
        host for host in routes.hosts if is_certifiable(host) and not is_plain_host(host, routes, services)
    ]


class PlainHosts:
    """The hosts that a proxy serves over plain HTTP. A service without instances keeps its last setting while it owns a
    route, so that restarting the service orders no certificate."""

    def __init__(self, only_service: str = "") -> None:
        """If `only_service` is given, that service receives the requests for all hosts."""
        self._only_service = only_service
        self._routes = RouteTable()
        self._services: set[str] = set()
        self._routes_by_owner: dict[str, set[Route]] = {}
        # The routes with a path, by parent domain. The other paths of their hosts may belong to a wildcard.
        self._path_routes: dict[str, set[Route]] = {}
        self._changed_hosts: set[str] = set()

    def __contains__(self, host: str) -> bool:
        if self._only_service:
            return self._only_service in self._services
        return _all_owners(host, self._routes, self._services.__contains__)

    def update(
        self, routes: RouteTable, services: Mapping[str, Sequence[Instance]], changed: Set[str]
    ) -> bool:
        """Applies new routes and the instances of the `changed` services. Returns whether a host may be affected."""
        has_new_table = routes is not self._routes
        changes, self._routes = routes.changes_since(self._routes), routes
        affected = [change.route for change in changes]
        for route, before, after in changes:
            if before:
                _toggle(self._routes_by_owner, before, route)
            if after:
                _toggle(self._routes_by_owner, after, route)
            if route.path and not (before and after):
                _toggle(self._path_routes, route.host.partition(".")[2], route)
        for service in changed | {change.before for change in changes}:
            if instances := services.get(service):
                if _is_plain_service(instances) != (service in self._services):
                    self._services ^= {service}
                    affected += self._routes_by_owner.get(service, ())
            elif service != self._only_service and not routes.route_count(service):
                self._services.discard(service)
        for route in affected:
            self._changed_hosts.add(route.host)
            if route.is_wildcard:
                covered = self._path_routes.get(route.host.removeprefix("*."), ())
                self._changed_hosts.update(other.host for other in covered)
        return has_new_table or bool(affected)

    def take_changes(self) -> tuple[set[str], set[str]]:
        """Returns the hosts that updates have affected since the last call: those that are now served over HTTPS, and
        those that are plain or have no route."""
        hosts, self._changed_hosts = self._changed_hosts, set()
        secure = {host for host in hosts if self._routes.has_host(host) and host not in self}
        return secure, hosts - secure


def _toggle(index: dict[str, set[Route]], key: str, route: Route) -> None:
    """Adds a route to an index, or removes the route if it is there."""
    index.setdefault(key, set()).symmetric_difference_update({route})
    if not index[key]:
        del index[key]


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
