"""Makes the cluster, the route and the listeners of a service. Pure.

These resources are all named after the service: the listener `web` refers to the route `web`, which refers to the
cluster `web` and its endpoints `web`. A gRPC client that dials xds:///web subscribes to the listener `web`. Envoy
subscribes to all listeners, and gets those that open a port. These listeners are named SERVICE@ADDRESS, which cannot be
the name of a service. An Envoy with static listeners can refer to the routes and clusters by name.

The route configuration ALL_ROUTES routes by host and path. The listeners that use it never change, so adding a route
does not make Envoy drain any connection.
"""

import ipaddress
import logging
from dataclasses import dataclass
from typing import Any

from envoy.config.cluster.v3 import cluster_pb2
from envoy.config.core.v3 import config_source_pb2, protocol_pb2
from envoy.config.listener.v3 import listener_pb2
from envoy.config.route.v3 import route_pb2
from envoy.extensions.filters.http.router.v3 import router_pb2
from envoy.extensions.filters.network.http_connection_manager.v3 import http_connection_manager_pb2
from envoy.extensions.filters.network.tcp_proxy.v3 import tcp_proxy_pb2
from envoy.extensions.http.early_header_mutation.header_mutation.v3 import header_mutation_pb2
from envoy.extensions.upstreams.http.v3 import http_protocol_options_pb2
from google.protobuf import any_pb2, message

from kvstore.catalog.instance import join_address
from kvstore.catalog.routes import UNTRUSTED_HEADERS, RouteTable
from kvstore.services.routing.xds.kinds import Resource, resource

OPTIONS = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions"
PREVIOUS_HOSTS = "type.googleapis.com/envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate"
# When an instance dies, requests that it has not processed are sent to another instance. Requests with safe methods
# (RFC 9110 9.2.1) are sent again even if the first instance may have processed them.
RETRY_ON = "connect-failure,refused-stream,reset-before-request"
RETRY_ON_SAFE = "connect-failure,refused-stream,reset"
SAFE_METHODS = "GET|HEAD|OPTIONS|TRACE"
RETRIES = 3
# Envoy's circuit breakers for each service. By default they allow 1024 concurrent requests and 3 concurrent retries.
# The limits are raised because many requests are retried at the same moment when an instance dies.
UNLIMITED, MAX_CONCURRENT_RETRIES = 1_000_000, 1024
FORWARDING_HEADERS = {
    "X-Forwarded-For": "%DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT%",
    "X-Forwarded-Host": "%REQ(:AUTHORITY)%",
}
ALL_ROUTES = "routes@kvstore"  # "@" keeps the name apart from services
MAX_WILDCARD_LABELS = 12
"""Envoy rejects all routes if one regular expression has more than 100 instructions. The expression for a wildcard
grows with its number of labels."""

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class EnvoyListener:
    """A port that every Envoy opens for a service."""

    service: str  # "": all services, by their routes
    host: str  # an IP address
    port: int
    is_tcp: bool = False  # forwards connections without interpreting HTTP

    @property
    def name(self) -> str:
        return f"{self.service or '*'}@{join_address(self.host, self.port)}"


def parse_listener(text: str, *, has_routes: bool = False) -> EnvoyListener:
    """Parses SERVICE=[tcp://]HOST:PORT, where HOST is an IP address (IPv6 in brackets). If `has_routes` is true,
    HOST:PORT alone is a listener for all routes. Raises ValueError."""
    service, equals, address = text.partition("=")
    is_routed = has_routes and not equals
    if is_routed:
        service, address = "", text
    is_tcp = address.startswith("tcp://")
    host, _, port = address.removeprefix("tcp://").rpartition(":")
    if not (is_routed or (equals and service)) or not port.isdigit() or not 1 <= int(port) <= 65535:
        raise ValueError(f"{text!r} is not {'[SERVICE=]' if has_routes else 'SERVICE='}HOST:PORT")
    if is_routed and is_tcp:
        raise ValueError(f"{text!r}: routes apply only to HTTP; name a service, as in db={text}")
    try:
        ip = str(ipaddress.ip_address(host.removeprefix("[").removesuffix("]")))
    except ValueError:
        raise ValueError(f"{text!r}: {host!r} is not an IP address, which Envoy needs") from None
    return EnvoyListener(service, ip, int(port), is_tcp)


def cluster(service: str, *, is_http2: bool, stat_name: str = "") -> Resource:
    """Returns a cluster. `stat_name` replaces its name in Envoy's statistics and logs."""
    config = cluster_pb2.Cluster(name=service, alt_stat_name=stat_name, type=cluster_pb2.Cluster.EDS)
    config.connect_timeout.FromMilliseconds(1000)
    config.lb_policy = cluster_pb2.Cluster.ROUND_ROBIN
    config.eds_cluster_config.eds_config.CopyFrom(_ads())
    # 0 disables panic mode. In panic mode, Envoy also sends requests to draining endpoints.
    config.common_lb_config.healthy_panic_threshold.value = 0.0
    # By default Envoy applies some changes a second late.
    config.common_lb_config.update_merge_window.FromMilliseconds(0)
    limits = config.circuit_breakers.thresholds.add()
    for limit in (limits.max_connections, limits.max_pending_requests, limits.max_requests):
        limit.value = UNLIMITED
    limits.max_retries.value = MAX_CONCURRENT_RETRIES
    if is_http2:
        options = http_protocol_options_pb2.HttpProtocolOptions()
        options.explicit_http_config.http2_protocol_options.CopyFrom(protocol_pb2.Http2ProtocolOptions())
        config.typed_extension_protocol_options[OPTIONS].CopyFrom(_any(options))
    return resource(service, _encoded(config))


def route(service: str) -> Resource:
    config = route_pb2.RouteConfiguration(name=service)
    host = config.virtual_hosts.add(name=service, domains=["*"])
    _add_rules(host, service)
    return resource(service, _encoded(config))


def all_routes(table: RouteTable) -> Resource:
    """Returns the route configuration that selects a service by host and path."""
    config = route_pb2.RouteConfiguration(name=ALL_ROUTES, ignore_port_in_host_matching=True)
    for name in table.hosts:
        is_wildcard, dots = name.startswith("*."), name.count(".")
        if is_wildcard and dots >= MAX_WILDCARD_LABELS:
            log.warning(
                "Envoy cannot serve %s: a wildcard may have at most %d labels", name, MAX_WILDCARD_LABELS
            )
            continue
        host = config.virtual_hosts.add(name=name, domains=[name, f"{name}."])
        # Envoy tries only one virtual host, so an exact host repeats the routes of its wildcard.
        for host_route, service in table.for_host(name):
            for rule in _add_rules(host, service):
                if host_route.path:
                    rule.match.path_separated_prefix = host_route.path
                if is_wildcard:  # Envoy's * also matches several labels, so a regex checks their number
                    label = "[!-,/-~-]+"  # ASCII without the dot, which needs fewer instructions than [^.]
                    labels = rule.match.headers.add(name=":authority").string_match.safe_regex
                    labels.regex = f"{label}(?:[.]{label}){{{dots}}}(?:[.](?::[0-9]*)?)?"
    return resource(ALL_ROUTES, _encoded(config))


def _add_rules(host: route_pb2.VirtualHost, service: str) -> list[Any]:
    """Adds one rule for safe methods and one for all other methods. Both match every path."""
    safe_rule = _add_rule(host, service, RETRY_ON_SAFE)
    safe_rule.match.headers.add(name=":method").string_match.safe_regex.regex = SAFE_METHODS
    return [safe_rule, _add_rule(host, service, RETRY_ON)]


def _add_rule(host: route_pb2.VirtualHost, service: str, retry_on: str) -> Any:
    rule = host.routes.add()
    rule.match.prefix = ""
    rule.route.cluster = service
    # No timeouts, because responses may be long streams, and websockets may be idle for hours. Envoy's defaults are
    # 15 s for an entire response, and 5 minutes without data.
    rule.route.timeout.FromMilliseconds(0)
    rule.route.idle_timeout.FromMilliseconds(0)
    policy = rule.route.retry_policy
    policy.retry_on = retry_on
    policy.num_retries.value = policy.host_selection_retry_max_attempts = RETRIES
    other_hosts = policy.retry_host_predicate.add(name="envoy.retry_host_predicates.previous_hosts")
    other_hosts.typed_config.type_url = PREVIOUS_HOSTS
    return rule


def grpc_listener(service: str) -> Resource:
    """Returns the listener that gRPC clients subscribe to by name. This listener opens no port, so it is not sent to
    Envoy."""
    listener = listener_pb2.Listener(name=service)
    listener.api_listener.api_listener.CopyFrom(_any(_http_manager(service)))
    return resource(service, _encoded(listener), is_named_only=True)


def envoy_listener(wanted: EnvoyListener) -> Resource:
    listener = listener_pb2.Listener(name=wanted.name)
    listener.address.socket_address.address = wanted.host
    listener.address.socket_address.port_value = wanted.port
    network_filter = listener.filter_chains.add().filters.add()
    if wanted.is_tcp:
        proxy = tcp_proxy_pb2.TcpProxy(stat_prefix=wanted.service, cluster=wanted.service)
        proxy.idle_timeout.FromMilliseconds(0)  # no timeout; Envoy's default is an hour
        network_filter.name = "envoy.filters.network.tcp_proxy"
        network_filter.typed_config.CopyFrom(_any(proxy))
    else:
        manager = _http_manager(wanted.service or ALL_ROUTES)
        _set_forwarding_headers(manager)
        manager.upgrade_configs.add(upgrade_type="websocket")
        # Envoy responds with 403 to other upgrade offers unless it ignores them. RE2 cannot negate a whole word.
        manager.http_protocol_options.ignore_http_11_upgrade.add().safe_regex.regex = "[^Ww].*"
        manager.http_protocol_options.allow_custom_methods = True
        # If the instance closes the connection (flag UC), other proxies respond with 502 instead of Envoy's 503.
        closed_mapper = manager.local_reply_config.mappers.add(status_code={"value": 502})
        closed_mapper.filter.response_flag_filter.flags.append("UC")
        # nginx and simple health checks use HTTP/1.0 by default, which does not require a Host header.
        manager.http_protocol_options.accept_http_10 = True
        manager.http_protocol_options.default_host_for_http_10 = wanted.service or "unknown.invalid"
        network_filter.name = "envoy.filters.network.http_connection_manager"
        network_filter.typed_config.CopyFrom(_any(manager))
    return resource(wanted.name, _encoded(listener))


def _set_forwarding_headers(manager: Any) -> None:
    """Replaces the forwarding headers that a client sent. The listener does this instead of the routes, because a
    user's own listener may share the routes and trust a load balancer."""
    manager.use_remote_address.value = True  # sets X-Forwarded-Proto
    manager.skip_xff_append = True  # Envoy would report a client at 127.0.0.1 with the host's address
    headers = header_mutation_pb2.HeaderMutation()
    for name in (*FORWARDING_HEADERS, *UNTRUSTED_HEADERS):
        headers.mutations.add(remove=name)
    for name, value in FORWARDING_HEADERS.items():
        header = headers.mutations.add().append.header
        header.key, header.value = name, value
    manager.early_header_mutation_extensions.add(name="forwarding").typed_config.CopyFrom(_any(headers))


def _http_manager(service: str) -> Any:
    manager = http_connection_manager_pb2.HttpConnectionManager(stat_prefix=service)
    manager.rds.route_config_name = service
    manager.rds.config_source.CopyFrom(_ads())
    manager.http_filters.add(name="envoy.filters.http.router").typed_config.CopyFrom(
        _any(router_pb2.Router())
    )
    return manager


def _ads() -> config_source_pb2.ConfigSource:
    """Tells the client to get a resource from this control plane, on the same stream."""
    return config_source_pb2.ConfigSource(
        ads=config_source_pb2.AggregatedConfigSource(), resource_api_version=config_source_pb2.ApiVersion.V3
    )


def _any(inner: message.Message) -> any_pb2.Any:
    packed = any_pb2.Any()
    packed.Pack(inner, deterministic=True)
    return packed


def _encoded(proto: message.Message) -> bytes:
    return proto.SerializeToString(deterministic=True)
