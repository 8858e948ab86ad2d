"""`kvstore grpc-proxy start`, with the flags of `etcd grpc-proxy start`."""

import sys
from functools import partial
from pathlib import Path
from typing import Any

import click
lazy import uvloop

from kvstore import log
from kvstore.client import Client, Tls
from kvstore.member.settings.values import Url, client_url
from kvstore.relay.gateway import discover
from kvstore.rpc import GATEWAY
from kvstore.shared.durations import parse_duration
from kvstore.transport.tls.errors import TlsError
from kvstore.transport.tls.settings import TlsSettings
from kvstore.transport.wire.limits import Limits
lazy from kvstore.relay.relay import RelaySettings, run
lazy from kvstore.transport.tls.acceptor import TlsAcceptor
lazy from kvstore.transport.tls.reloader import open_side

FLAGS: dict[str, tuple[Any, str]] = {  # name: (default, help)
    "endpoints": ("127.0.0.1:2379", "Comma-separated endpoints of the cluster's members."),
    "listen-addr": ("127.0.0.1:23790", "Address on which to listen for clients."),
    "advertise-client-url": (
        "127.0.0.1:23790",
        "Address of this proxy in the member list returned to clients. If empty, the cluster's list is returned.",
    ),
    "metrics-addr": ("", "Additional URL on which to serve /metrics and /health."),
    "discovery-srv": ("", "Domain whose DNS SRV records list the members."),
    "discovery-srv-name": ("", "Service name in the SRV records: _etcd-client-NAME instead of _etcd-client."),
    "resolver-prefix": (
        "",
        "Register this proxy under this key prefix, and list all proxies there as members.",
    ),
    "resolver-ttl": (0, "Seconds after which a failed proxy is removed from the member list."),
    "namespace": ("", "Key prefix to which clients are confined. Clients see the keys without the prefix."),
    "data-dir": ("default.proxy", "Directory for the certificate of --auto-tls."),
    "max-send-bytes": (int(1.5 * 1024 * 1024), "Maximum size of a request to the cluster, in bytes."),
    "max-recv-bytes": (2**31 - 1, "Maximum size of a response from the cluster, in bytes."),
    "cert": ("", "Client certificate to present to the cluster."),
    "key": ("", "Private key of --cert."),
    "cacert": ("", "CA file for verifying the cluster's certificates."),
    "cert-file": ("", "Server certificate to present to clients. If set, clients must use TLS."),
    "key-file": ("", "Private key of --cert-file."),
    "trusted-ca-file": ("", "CA file for verifying client certificates. If set, clients must present one."),
    "client-crl-file": ("", "Revocation list for client certificates."),
    "self-signed-cert-validity": (1, "Years for which the certificate of --auto-tls is valid."),
    "max-concurrent-streams": (2**32 - 1, "Maximum number of concurrent RPCs on one connection."),
    "grpc-keepalive-min-time": ("5s", "Disconnect clients that ping more often than this while idle."),
    "grpc-keepalive-interval": (
        "2h0m0s",
        "Ping a client that has been silent for this long; 0 disables pings.",
    ),
    "grpc-keepalive-timeout": ("20s", "Disconnect a client that does not answer a ping within this time."),
    "listen-cipher-suites": ("", "Comma-separated cipher suites for clients, named as for members."),
    "tls-min-version": ("", "Minimum TLS version for clients: TLS1.2 or TLS1.3."),
    "tls-max-version": ("", "Maximum TLS version for clients."),
    "dial-keepalive-time": ("10s", "Ping a member that has been silent for this long during an RPC."),
    "dial-keepalive-timeout": ("5s", "Connect to another member if a ping is not answered within this time."),
    "endpoints-auto-sync-interval": ("", "No effect: host names are resolved again for each new connection."),
    "experimental-leasing-prefix": ("", "No effect: the proxy caches serializable reads without it."),
}
SWITCHES = {  # flags without a value
    "insecure-discovery": "With --discovery-srv, trust the records and also use http endpoints.",
    "insecure-skip-tls-verify": "Do not verify the cluster's certificates.",
    "auto-tls": "Serve clients with a self-signed certificate.",
    "debug": "Enable debug logging.",
    "permit-without-stream": "No effect: TCP keepalive detects the loss of idle connections.",
    "experimental-enable-grpc-logging": "No effect: kvstore does not use grpc-go.",
    "enable-pprof": "No effect: there is no Go program to profile.",
    "experimental-serializable-ordering": "No effect: the proxy's reads never go back in time.",
}


_GRPC_OVERHEAD_BYTES = 512 << 10  # etcd allows a message to exceed the request limit by this much


@click.group()
def grpc_proxy() -> None:
    """Run a gRPC proxy between many clients and a cluster."""


def _options(command: Any) -> Any:
    for name, (default, text) in reversed(FLAGS.items()):
        command = click.option(f"--{name}", default=default, show_default=default != "", help=text)(command)
    for name, text in SWITCHES.items():
        # Go's boolean flags also accept a value, as in --debug=true.
        command = click.option(
            f"--{name}", type=bool, is_flag=False, flag_value=True, default=False, help=text, metavar=""
        )(command)
    return command


@grpc_proxy.command()
@_options
def start(**options: Any) -> None:
    """Start a gRPC proxy that serves clients on behalf of the members.

    The proxy merges watches of the same keys into one watch, renews all leases over one stream, and serves frequent
    serializable reads from a cache. It forwards all other requests to the members. With a proxy on every host or in
    every rack, thousands of clients put no more load on a member than a few.

    \b
    Example:
      kvstore grpc-proxy start --endpoints=10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379
      kvctl --endpoints=127.0.0.1:23790 watch --prefix services/
    """
    _check(options)
    endpoints = [options["endpoints"]]
    if options["discovery_srv"]:
        endpoints = discover(
            options["discovery_srv"], options["discovery_srv_name"], options["insecure_discovery"]
        )
    log.configure("debug" if options["debug"] else "info")
    try:
        _serve(options, endpoints)
    except (OSError, ValueError, TlsError) as error:
        log.fatal("failed to start", error=str(error))
        raise SystemExit(1) from None
    finally:
        log.close()


def _check(options: dict[str, Any]) -> None:
    prefix, ttl_s = options["resolver_prefix"], options["resolver_ttl"]
    if prefix and ttl_s < 1:
        raise click.UsageError("--resolver-prefix needs a --resolver-ttl of at least 1 second")
    if ttl_s > 0 and not prefix:
        raise click.UsageError("--resolver-ttl needs --resolver-prefix")
    if prefix and not options["advertise_client_url"]:
        raise click.UsageError(
            "--resolver-prefix needs --advertise-client-url, where clients reach this proxy"
        )


def _url(text: str, scheme: str) -> Url:
    """Parses a URL, and uses `scheme` if the text has none."""
    return client_url(text if "://" in text else f"{scheme}://{text}")


def _serve(options: dict[str, Any], endpoints: list[str]) -> None:
    tls = None
    if any(options[name] for name in ("cert", "key", "cacert", "insecure_skip_tls_verify")):
        tls = Tls(options["cacert"], options["cert"], options["key"], options["insecure_skip_tls_verify"])
        tls.context()  # Fail at startup if a file is unusable.
    listener_tls = TlsSettings(
        side="client",
        cert_file=options["cert_file"],
        key_file=options["key_file"],
        trusted_ca_file=options["trusted_ca_file"],
        crl_file=options["client_crl_file"],
        auto=options["auto_tls"],
        validity_years=options["self_signed_cert_validity"],
        cipher_suites=tuple(filter(None, options["listen_cipher_suites"].split(","))),
        min_version=options["tls_min_version"] or "TLS1.2",
        max_version=options["tls_max_version"],
    )
    listen = _url(
        options["listen_addr"], "https" if listener_tls.has_certificate or listener_tls.auto else "http"
    )
    if listener_tls.auto:
        Path(options["data_dir"]).mkdir(parents=True, exist_ok=True)
    reloader = open_side(listener_tls, options["data_dir"], [listen])
    metrics = options["metrics_addr"]
    settings = RelaySettings(
        listen=listen,
        metrics=_url(metrics, "http") if metrics else None,
        advertised=options["advertise_client_url"],
        resolver_prefix=options["resolver_prefix"].rstrip("/"),
        resolver_ttl_s=options["resolver_ttl"],
        namespace=options["namespace"].encode(),
        limits=Limits(
            max_message_bytes=options["max_send_bytes"] + _GRPC_OVERHEAD_BYTES,
            max_concurrent_streams=options["max_concurrent_streams"],
            keepalive_min_time_s=parse_duration(options["grpc_keepalive_min_time"]),
            keepalive_interval_s=parse_duration(options["grpc_keepalive_interval"]),
            keepalive_timeout_s=parse_duration(options["grpc_keepalive_timeout"]),
        ),
    )
    make_client = partial(_make_client, endpoints, tls, options)
    uvloop.run(run(settings, make_client, TlsAcceptor(reloader) if reloader is not None else None))


def _make_client(endpoints: list[str], tls: Tls | None, options: dict[str, Any], token: str | None) -> Client:
    return Client(
        endpoints,
        tls=tls,
        token=token or "",
        metadata=None if token is None else {GATEWAY: "application/grpc"},
        max_message_bytes=options["max_recv_bytes"],
        max_request_bytes=options["max_send_bytes"] + _GRPC_OVERHEAD_BYTES,
        keepalive_s=parse_duration(options["dial_keepalive_time"]),
        keepalive_timeout_s=parse_duration(options["dial_keepalive_timeout"]),
    )


def main(arguments: list[str]) -> None:
    grpc_proxy.main(arguments, prog_name="kvstore grpc-proxy")


if __name__ == "__main__":
    main(sys.argv[1:])
