"""Makes the ClusterLoadAssignment of a service from its instances. Pure.

Weights. Envoy balances by the weight of each endpoint. gRPC's round robin balances by the weight of each locality, and
evenly within it. To suit both, instances of one zone with different weights are in separate localities, which differ in
their sub_zone, and each locality has the total weight of its endpoints. Instances with the default weight have no
sub_zone.

Draining instances, and ready ones with weight 0, have the health status DRAINING: they keep their connections and get
no new requests. Instances that share an address share an endpoint, because clients reject duplicate addresses. That
endpoint has their total weight, and drains only when all of those instances are draining.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from envoy.config.core.v3 import health_check_pb2
from envoy.config.endpoint.v3 import endpoint_pb2

from kvstore.catalog.instance import DEFAULT_WEIGHT, Instance, split_address

HEALTHY, DRAINING = health_check_pb2.HealthStatus.HEALTHY, health_check_pb2.HealthStatus.DRAINING


@dataclass(frozen=True, slots=True)
class Endpoint:
    ip: str
    port: int
    weight: int  # 0: draining
    zone: str

    @property
    def sub_zone(self) -> str:
        return "" if self.weight in (0, DEFAULT_WEIGHT) else f"weight-{self.weight}"


def endpoints(instances: Iterable[Instance]) -> list[Endpoint]:
    """Returns the endpoints, sorted by address. The instances must have IP addresses
    (kvstore/services/routing/host_names.py), because EDS does not support host names."""
    by_address: dict[tuple[str, int], Endpoint] = {}
    for instance in sorted(instances, key=lambda instance: instance.id):
        ip, port = split_address(instance.address)
        weight = instance.weight if instance.is_ready else 0
        other = by_address.get((ip, port))
        if other is None or (other.weight == 0 and weight):
            by_address[ip, port] = Endpoint(ip, port, weight, instance.zone)
        elif weight:
            by_address[ip, port] = Endpoint(ip, port, other.weight + weight, other.zone)
    return [by_address[address] for address in sorted(by_address)]


def assignment(service: str, service_endpoints: Iterable[Endpoint], preferred_zone: str = "") -> bytes:
    """Returns the encoded ClusterLoadAssignment. If the zone `preferred_zone` is given, endpoints in other zones are
    used only when that zone has no endpoints left."""
    localities: dict[tuple[int, str, str], list[Endpoint]] = {}
    service_endpoints = list(service_endpoints)
    has_preferred = bool(preferred_zone) and any(
        endpoint.zone == preferred_zone and endpoint.weight for endpoint in service_endpoints
    )
    for endpoint in service_endpoints:
        priority = 1 if has_preferred and endpoint.zone != preferred_zone else 0
        localities.setdefault((priority, endpoint.zone, endpoint.sub_zone), []).append(endpoint)
    message = endpoint_pb2.ClusterLoadAssignment(cluster_name=service)
    for (priority, zone, sub_zone), members in sorted(localities.items()):
        locality = message.endpoints.add(priority=priority)
        locality.locality.zone = zone.encode(errors="replace").decode()  # protobuf rejects lone surrogates
        locality.locality.sub_zone = sub_zone
        locality.load_balancing_weight.value = max(sum(endpoint.weight for endpoint in members), 1)
        for endpoint in members:
            entry = locality.lb_endpoints.add(health_status=HEALTHY if endpoint.weight else DRAINING)
            entry.load_balancing_weight.value = max(endpoint.weight, 1)
            entry.endpoint.address.socket_address.address = endpoint.ip
            entry.endpoint.address.socket_address.port_value = endpoint.port
    return message.SerializeToString(deterministic=True)  # type: ignore[no-any-return]
