"""The resources of all services, and snapshots of them. Pure.

There is no snapshot until the instances of all services are known. After a restart of the control plane, a snapshot
without the instances would make a running Envoy drop all its endpoints. Until the first snapshot, clients keep the
resources that they already have.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from kvstore.services.routing.xds.endpoints import assignment, endpoints
from kvstore.services.routing.xds.kinds import Kind, Resource, Snapshot, resource
from kvstore.services.routing.xds.resources import (
    HTTP2,
    EnvoyListener,
    cluster,
    envoy_listener,
    grpc_listener,
    route,
)
from kvstore.shared.instance import Instance

MAX_ZONES = 1024  # number of zones whose snapshots are cached


class Catalogue:
    """Builds and caches the xDS resources of all services, and notifies the streams of changes.

    Invariant: the caches _assignments and _snapshots contain nothing older than _instances.
    """

    def __init__(
        self, services: Iterable[str], listeners: Sequence[EnvoyListener] = (), *, prefers_zone: bool = False
    ) -> None:
        self._instances: dict[str, Sequence[Instance] | None] = dict.fromkeys(services)  # None: not known yet
        self._prefers_zone = prefers_zone
        self._clusters = {name: cluster(name, is_http2=False) for name in self._instances}
        self._routes = {name: route(name) for name in self._instances}
        self._listeners = {name: grpc_listener(name) for name in self._instances}
        self._listeners |= {one.name: envoy_listener(one) for one in listeners}
        # By service, then by zone.
        self._assignments: dict[str, dict[str, Resource]] = {name: {} for name in self._instances}
        self._snapshots: dict[str, Snapshot] = {}  # by zone
        self.listeners: set[Callable[[], None]] = set()  # called when snapshots have changed

    @property
    def unknown_services(self) -> list[str]:
        """Services whose instances are not known yet."""
        return [name for name, instances in self._instances.items() if instances is None]

    def put(self, service: str, instances: Sequence[Instance]) -> None:
        """Sets the instances of a service: all that are ready or draining, with IP addresses."""
        self._instances[service] = instances
        if instances:  # without instances, the cluster keeps its last protocol
            is_http2 = all(one.protocol.lower() in HTTP2 for one in instances)
            self._clusters[service] = cluster(service, is_http2=is_http2)
        self._assignments[service].clear()
        self._snapshots.clear()
        for notify in self.listeners:
            notify()

    def snapshot(self, zone: str = "") -> Snapshot | None:
        """The resources for a client in this zone; None until the instances of every service are known."""
        if self.unknown_services:
            return None
        preferred_zone = zone if self._prefers_zone else ""
        if preferred_zone not in self._snapshots:
            if len(self._snapshots) >= MAX_ZONES:
                self._snapshots.clear()
            self._snapshots[preferred_zone] = {
                Kind.CLUSTER: dict(self._clusters),
                Kind.ENDPOINTS: {name: self._assignment(name, preferred_zone) for name in self._instances},
                Kind.LISTENER: self._listeners,
                Kind.ROUTE: self._routes,
            }
        return self._snapshots[preferred_zone]

    def _assignment(self, service: str, preferred_zone: str) -> Resource:
        by_zone = self._assignments[service]
        if preferred_zone not in by_zone:
            if len(by_zone) >= MAX_ZONES:
                by_zone.clear()
            found = endpoints(self._instances[service] or ())
            by_zone[preferred_zone] = resource(service, assignment(service, found, preferred_zone))
        return by_zone[preferred_zone]
