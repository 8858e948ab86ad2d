"""The xDS resources of a directory, and snapshots of them. Pure.

There is no snapshot until the directory is known. After a restart of the control plane, a snapshot without the
instances would make a running Envoy drop all its endpoints. Until the first snapshot, clients keep the resources that
they already have.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence, Set

from kvstore.catalog.instance import Instance
from kvstore.catalog.routes import RouteTable
from kvstore.services.routing.directory import Directory
from kvstore.services.routing.xds.endpoints import assignment, endpoints
from kvstore.services.routing.xds.kinds import Journal, Kind, Resource, Snapshot, resource
from kvstore.services.routing.xds.resources import (
    EnvoyListener,
    all_routes,
    cluster,
    envoy_listener,
    grpc_listener,
    route,
)

MAX_ZONES = 1024  # number of zones whose endpoints are cached, per service
MAX_UNUSED = 100
"""The number of services without instances or routes whose resources are kept. A service that restarts therefore keeps
its cluster, and a cluster is not deleted before the last route to it."""


class Catalogue:
    """Builds and caches the resources, and notifies the streams of changes. A snapshot is a live view instead of a
    copy, and a journal (kinds.py) lists the changed names, so a change to an instance costs the same however many
    services exist.
    """

    def __init__(
        self, only: Sequence[str] = (), listeners: Sequence[EnvoyListener] = (), *, prefers_zone: bool = False
    ) -> None:
        """The services in `only` have resources even if they have no instances."""
        self._prefers_zone = prefers_zone
        self._routes: RouteTable | None = None  # None until the first update
        self._command_line_services = {
            *only,
            *(listener.service for listener in listeners if listener.service),
        }
        self._referenced_services: set[str] = set()  # services that a route or the command line names
        self._unused_services: dict[str, None] = {}  # oldest first
        self._is_http2: dict[str, bool] = {}
        self._instances: dict[str, Sequence[Instance]] = {}
        self._assignments: dict[str, dict[str, Resource]] = {}  # by service, then by zone
        self._resources: dict[Kind, dict[str, Resource]] = {
            Kind.CLUSTER: {},
            Kind.LISTENER: {listener.name: envoy_listener(listener) for listener in listeners},
            Kind.ROUTE: {},
        }
        self.journals = {kind: Journal() for kind in Kind}
        self.listeners: set[Callable[[], None]] = set()  # called when snapshots have changed

    def update(self, directory: Directory, changed: Set[str]) -> None:
        """Applies a change. This is a DirectoryUpdate, and the instances must have IP addresses."""
        if directory.routes is not self._routes:
            self._routes = directory.routes
            referenced = self._command_line_services.union(directory.routes.owners.values())
            changed, self._referenced_services = (
                {*changed, *(referenced ^ self._referenced_services)},
                referenced,
            )
            self._set(Kind.ROUTE, all_routes(directory.routes))
        for service in changed:
            self._put(service, directory.services.get(service, ()), directory.pools.get(service, ""))
        while len(self._unused_services) > MAX_UNUSED:
            self._remove(next(iter(self._unused_services)))
        for notify in self.listeners:
            notify()

    def snapshot(self, zone: str = "") -> Snapshot | None:
        """Returns the resources for a client in this zone, or None before the first update."""
        if self._routes is None:
            return None
        assignments = _Assignments(self._instances, self._assignments, zone if self._prefers_zone else "")
        return {**self._resources, Kind.ENDPOINTS: assignments}

    def _put(self, service: str, instances: Sequence[Instance], pool_of: str) -> None:
        """Sets the instances of a service, or of a pool of the service `pool_of`."""
        is_used = bool(instances) or service in self._referenced_services
        if service not in self._instances:
            if not is_used:
                return
            self._set(Kind.LISTENER, grpc_listener(service))
            self._set(Kind.ROUTE, route(service))
        was_http2 = self._is_http2.get(service)  # without instances, the cluster keeps its last protocol
        is_http2 = all(instance.is_http2 for instance in instances) if instances else bool(was_http2)
        if is_http2 != was_http2:
            self._is_http2[service] = is_http2
            self._set(Kind.CLUSTER, cluster(service, is_http2=is_http2, stat_name=pool_of))
        self._instances[service], self._assignments[service] = instances, {}
        self.journals[Kind.ENDPOINTS].add(service)
        self._unused_services.pop(service, None)
        if not is_used:
            self._unused_services[service] = None

    def _set(self, kind: Kind, new: Resource) -> None:
        self._resources[kind][new.name] = new
        self.journals[kind].add(new.name)

    def _remove(self, service: str) -> None:
        for by_service in (self._unused_services, self._is_http2, self._instances, self._assignments):
            del by_service[service]
        for resources in self._resources.values():
            del resources[service]
        for journal in self.journals.values():
            journal.add(service)


class _Assignments(Mapping[str, Resource]):
    """The endpoints of each service for clients in one zone. They are encoded when a client first needs them."""

    def __init__(
        self, instances: Mapping[str, Sequence[Instance]], cache: Mapping[str, dict[str, Resource]], zone: str
    ) -> None:
        self._instances = instances
        self._cache = cache
        self._zone = zone

    def __getitem__(self, service: str) -> Resource:
        by_zone = self._cache[service]
        if self._zone not in by_zone:
            if len(by_zone) >= MAX_ZONES:
                by_zone.clear()
            body = assignment(service, endpoints(self._instances[service]), self._zone)
            by_zone[self._zone] = resource(service, body)
        return by_zone[self._zone]

    def __iter__(self) -> Iterator[str]:
        return iter(self._instances)

    def __len__(self) -> int:
        return len(self._instances)
