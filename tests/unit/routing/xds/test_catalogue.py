"""From the instances of services to xDS snapshots: listeners, routes, clusters, and endpoints with their weights."""

import pytest
from envoy.config.cluster.v3 import cluster_pb2
from envoy.config.endpoint.v3 import endpoint_pb2
from envoy.config.listener.v3 import listener_pb2
from envoy.config.route.v3 import route_pb2
from envoy.extensions.filters.network.http_connection_manager.v3 import http_connection_manager_pb2
from envoy.extensions.filters.network.tcp_proxy.v3 import tcp_proxy_pb2

from kvstore.catalog.instance import Instance, State
from kvstore.services.routing.xds.catalogue import Catalogue
from kvstore.services.routing.xds.endpoints import DRAINING, HEALTHY, assignment, endpoints
from kvstore.services.routing.xds.kinds import Kind
from kvstore.services.routing.xds.resources import OPTIONS, EnvoyListener, parse_listener
from tests.support.routing.directories import set_instances


def instance(address, weight=100, *, name="", **fields):
    name = name or address.strip("[").replace("]", "")
    return Instance(service="web", id=name, address=address, weight=weight, **fields)


def priorities(snapshot):
    message = endpoint_pb2.ClusterLoadAssignment.FromString(snapshot[Kind.ENDPOINTS]["web"].body)
    return {locality.locality.zone: locality.priority for locality in message.endpoints}


def is_http2(snapshot):
    message = cluster_pb2.Cluster.FromString(snapshot[Kind.CLUSTER]["web"].body)
    return OPTIONS in message.typed_extension_protocol_options


def test_no_snapshot_until_the_directory_is_known():
    catalogue = Catalogue(["web", "api"])
    assert catalogue.snapshot() is None
    set_instances(catalogue, [])
    assert set(catalogue.snapshot()[Kind.CLUSTER]) == {"web", "api"}


def test_change_affects_only_its_service():
    catalogue = Catalogue(["web", "api"], [EnvoyListener("web", "0.0.0.0", 80)])

    def resources():
        return {
            (kind, name): resource for kind in Kind for name, resource in catalogue.snapshot()[kind].items()
        }

    set_instances(catalogue, [])
    before = resources()
    set_instances(catalogue, [instance("10.0.0.1:80")])
    after = resources()
    assert b"10.0.0.1" in after[Kind.ENDPOINTS, "web"].body
    assert after == {**before, (Kind.ENDPOINTS, "web"): after[Kind.ENDPOINTS, "web"]}


def test_grpc_and_envoy_listeners():
    catalogue = Catalogue(["web"], [EnvoyListener("web", "::", 80)])
    set_instances(catalogue, [])
    listeners = catalogue.snapshot()[Kind.LISTENER]
    assert {name: resource.is_named_only for name, resource in listeners.items()} == {
        "web": True,
        "web@[::]:80": False,
    }
    assert listener_pb2.Listener.FromString(listeners["web"].body).HasField("api_listener")
    assert listener_pb2.Listener.FromString(listeners["web@[::]:80"].body).HasField("address")


@pytest.mark.parametrize(
    ("protocols", "expected"),
    [(["http"], False), (["h2c"], True), (["grpc", "H2C"], True), (["grpc", "http"], False)],
)
def test_http2_if_all_instances_support_it(protocols, expected):
    catalogue = Catalogue(["web"])
    instances = [
        instance(f"10.0.0.{number}:80", protocol=protocol) for number, protocol in enumerate(protocols)
    ]
    set_instances(catalogue, instances)
    assert is_http2(catalogue.snapshot()) is expected
    set_instances(catalogue, [])  # without instances, the protocol stays as it was
    assert is_http2(catalogue.snapshot()) is expected


def test_snapshot_of_each_zone():
    instances = [instance("10.0.0.1:80", zone="a"), instance("10.0.0.2:80", zone="b")]
    for prefers_zone in (False, True):
        catalogue = Catalogue(["web"], prefers_zone=prefers_zone)
        set_instances(catalogue, instances)
        assert priorities(catalogue.snapshot("b")) == {"a": int(prefers_zone), "b": 0}
        assert priorities(catalogue.snapshot("a")) == {"a": 0, "b": int(prefers_zone)}
        assert priorities(catalogue.snapshot()) == {"a": 0, "b": 0}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("web=0.0.0.0:80", EnvoyListener("web", "0.0.0.0", 80)),
        ("web=[::1]:80", EnvoyListener("web", "::1", 80)),
        ("db=tcp://127.0.0.1:5432", EnvoyListener("db", "127.0.0.1", 5432, is_tcp=True)),
    ],
)
def test_listeners(text, expected):
    assert parse_listener(text) == expected


@pytest.mark.parametrize(
    "text", ["web", "=1.2.3.4:80", "web=80", "web=host:80", "web=1.2.3.4:0", "web=1.2.3.4:x"]
)
def test_invalid_listeners_are_refused(text):
    with pytest.raises(ValueError, match="is not"):
        parse_listener(text)


def test_envoy_defaults_that_are_changed():
    """These fields are set explicitly, because Envoy's default differs from the zero value."""
    listeners = [EnvoyListener("web", "::", 80), EnvoyListener("web", "::", 5432, is_tcp=True)]
    catalogue = Catalogue(["web"], listeners)
    set_instances(catalogue, [])
    snapshot = catalogue.snapshot()
    lb_config = cluster_pb2.Cluster.FromString(snapshot[Kind.CLUSTER]["web"].body).common_lb_config
    assert lb_config.HasField("healthy_panic_threshold")
    assert lb_config.HasField("update_merge_window")
    (host,) = route_pb2.RouteConfiguration.FromString(snapshot[Kind.ROUTE]["web"].body).virtual_hosts
    for rule in host.routes:
        assert rule.route.HasField("timeout")
        assert rule.route.HasField("idle_timeout")
    proxy, manager = tcp_proxy_pb2.TcpProxy(), http_connection_manager_pb2.HttpConnectionManager()
    for port, settings in ((5432, proxy), (80, manager)):
        listener = listener_pb2.Listener.FromString(snapshot[Kind.LISTENER][f"web@[::]:{port}"].body)
        listener.filter_chains[0].filters[0].typed_config.Unpack(settings)
    assert proxy.HasField("idle_timeout")
    # HTTP/1.0 (RFC 1945) has no Host header. By default, Envoy rejects both HTTP/1.0 and a missing host.
    assert manager.http_protocol_options.accept_http_10
    assert manager.http_protocol_options.default_host_for_http_10 == "web"


def draining(address, weight=100, **fields):
    return instance(address, weight, state=State.DRAINING, **fields)


A, B, C = "10.0.0.1:80", "10.0.0.2:80", "10.0.0.3:80"

# name: (instances, client's zone, expected localities). A locality is written PRIORITY/ZONE/SUB_ZONE=WEIGHT, followed
# by its endpoints as ADDRESS*WEIGHT, with draining endpoints in parentheses.
CASES = {
    "equal weights share a locality": ([instance(B), instance(A)], "", [f"0//=200 {A}*100 {B}*100"]),
    "other weights get separate localities": (
        [instance(A, 50), instance(B), instance(C, 50)],
        "",
        [f"0//=100 {B}*100", f"0//weight-50=100 {A}*50 {C}*50"],
    ),
    "draining and zero-weight instances are listed as draining": (
        [instance(A), draining(B, 7), instance(C, 0)],
        "",
        [f"0//=100 {A}*100 ({B}*1) ({C}*1)"],
    ),
    "instances with one address become one endpoint with the sum of the weights": (
        [instance(A, 30, name="x"), instance(A, 40, name="y")],
        "",
        [f"0//weight-70=70 {A}*70"],
    ),
    "IPv6": ([instance("[2001:db8::1]:80")], "", ["0//=100 2001:db8::1:80*100"]),
    "the client's zone has priority": (
        [instance(A, zone="a"), instance(B, zone="b"), instance(C)],
        "b",
        [f"0/b/=100 {B}*100", f"1//=100 {C}*100", f"1/a/=100 {A}*100"],
    ),
    "a zone with only a draining instance has no priority and weight 1": (
        [instance(A, zone="a"), draining(B, zone="b")],
        "b",
        [f"0/a/=100 {A}*100", f"0/b/=1 ({B}*1)"],
    ),
}


@pytest.mark.parametrize(("instances", "zone", "expected"), CASES.values(), ids=CASES.keys())
def test_assignment(instances, zone, expected):
    body = assignment("web", endpoints(instances), zone)
    message = endpoint_pb2.ClusterLoadAssignment.FromString(body)
    assert message.cluster_name == "web"
    assert [_describe(locality) for locality in message.endpoints] == expected


def _describe(locality):
    words = []
    for endpoint in locality.lb_endpoints:
        address = endpoint.endpoint.address.socket_address
        text = f"{address.address}:{address.port_value}*{endpoint.load_balancing_weight.value}"
        assert endpoint.health_status in (HEALTHY, DRAINING)
        words.append(text if endpoint.health_status == HEALTHY else f"({text})")
    locality_name = f"{locality.priority}/{locality.locality.zone}/{locality.locality.sub_zone}"
    return " ".join([f"{locality_name}={locality.load_balancing_weight.value}", *words])
