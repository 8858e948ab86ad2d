"""Makes the bootstrap files of Envoy and of gRPC clients, which tell them where the control plane is. Pure.

Both are JSON. Envoy accepts the file with the extension .json or .yaml.
"""

from dataclasses import dataclass
from typing import Any

from kvstore.catalog.instance import split_address

CONTROL_PLANE = "xds@kvstore"  # the name of a static cluster in Envoy; "@" keeps it apart from services
_TLS = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext"
_HTTP = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions"


@dataclass(frozen=True, slots=True)
class Client:
    """The options of `kvctl route xds-bootstrap`."""

    servers: tuple[str, ...]  # HOST:PORT of control planes; the client uses one of them
    node_id: str
    zone: str = ""
    is_delta: bool = False  # Envoy only: use the incremental variant
    admin: str = ""  # Envoy only: HOST:PORT of its admin interface; "": none
    ca_file: str = ""  # CA of the control plane's certificate; "" disables TLS
    cert_file: str = ""
    key_file: str = ""


def envoy(client: Client) -> dict[str, Any]:
    """Returns Envoy's bootstrap file. Envoy gets listeners, clusters and the resources that they refer to over one ADS
    stream."""
    from_ads = {"ads": {}, "resource_api_version": "V3"}
    ads = {
        "api_type": "DELTA_GRPC" if client.is_delta else "GRPC",
        "transport_api_version": "V3",
        "set_node_on_first_message_only": True,
        "grpc_services": [
            {
                "envoy_grpc": {
                    "cluster_name": CONTROL_PLANE,
                    "retry_policy": {"retry_back_off": {"base_interval": "0.2s", "max_interval": "2s"}},
                }
            }
        ],
    }
    bootstrap: dict[str, Any] = {
        "node": _node(client, "envoy"),
        "dynamic_resources": {"ads_config": ads, "lds_config": from_ads, "cds_config": from_ads},
        "static_resources": {"clusters": [_control_plane(client)]},
    }
    if client.admin:
        bootstrap["admin"] = {"address": _address(client.admin)}
    return bootstrap


def grpc(client: Client) -> dict[str, Any]:
    """Returns the file for GRPC_XDS_BOOTSTRAP. gRPC tries the servers in the order of `client.servers`."""
    credentials: dict[str, Any] = {"type": "insecure"}
    if client.ca_file:
        config = {
            "ca_certificate_file": client.ca_file,
            "certificate_file": client.cert_file,
            "private_key_file": client.key_file,
        }
        credentials = {"type": "tls", "config": {name: path for name, path in config.items() if path}}
    return {
        "xds_servers": [
            {"server_uri": server, "channel_creds": [credentials], "server_features": ["xds_v3"]}
            for server in client.servers
        ],
        "node": _node(client, "grpc"),
    }


def _node(client: Client, cluster: str) -> dict[str, Any]:
    return {
        "id": client.node_id,
        "cluster": cluster,
        **({"locality": {"zone": client.zone}} if client.zone else {}),
    }


def _control_plane(client: Client) -> dict[str, Any]:
    keepalive = {"connection_keepalive": {"interval": "10s", "timeout": "5s"}}
    options = {
        "@type": f"type.googleapis.com/{_HTTP}",
        "explicit_http_config": {"http2_protocol_options": keepalive},
    }
    endpoints = [{"endpoint": {"address": _address(server)}} for server in client.servers]
    cluster: dict[str, Any] = {
        "name": CONTROL_PLANE,
        "type": "STRICT_DNS",
        "connect_timeout": "1s",
        "typed_extension_protocol_options": {_HTTP: options},
        "load_assignment": {"cluster_name": CONTROL_PLANE, "endpoints": [{"lb_endpoints": endpoints}]},
    }
    if client.ca_file:
        cluster["transport_socket"] = {
            "name": "envoy.transport_sockets.tls",
            "typed_config": {"@type": _TLS, **_tls(client)},
        }
    return cluster


def _tls(client: Client) -> dict[str, Any]:
    host = split_address(client.servers[0])[0]
    validation_context = {
        "trusted_ca": {"filename": client.ca_file},
        "match_typed_subject_alt_names": [
            {"san_type": kind, "matcher": {"exact": split_address(server)[0]}}
            for server in client.servers
            for kind in ("DNS", "IP_ADDRESS")
        ],
    }
    context: dict[str, Any] = {"alpn_protocols": ["h2"], "validation_context": validation_context}
    if client.cert_file:
        context["tls_certificates"] = [
            {
                "certificate_chain": {"filename": client.cert_file},
                "private_key": {"filename": client.key_file},
            }
        ]
    return {"sni": host, "common_tls_context": context}


def _address(text: str) -> dict[str, Any]:
    host, port = split_address(text)
    return {"socket_address": {"address": host, "port_value": port}}
