"""kvctl route xds: runs a control plane for Envoy and gRPC clients."""

import logging
from typing import TYPE_CHECKING, Any

import click

from kvstore.catalog.routes import NAME
from kvstore.cli.commands.route.shared import (
    check_key_pair,
    following,
    keep_empty_option,
    listen_address,
    optional_services_option,
    refuse,
    route_command,
    start_server,
)
from kvstore.cli.failures import CommandFailed
from kvstore.cli.options import Settings, flag, switch
from kvstore.services.routing.host_names import with_ip_addresses
from kvstore.services.routing.route_pools import RoutePools
from kvstore.services.routing.setting_warnings import NO_ROUTE_OPTIONS, Setting, SettingWarnings
lazy from kvstore.services.routing.xds.resources import parse_listener
lazy from kvstore.services.routing.xds.server import Tls, XdsServer

if TYPE_CHECKING:
    from kvstore.services.routing.xds.resources import EnvoyListener

MISSING = "this command requires xds-protos: pip install grpcio xds-protos"
EPILOG = """\b
Examples:
  kvctl route xds --listen 127.0.0.1:18000 --envoy-listener 0.0.0.0:80
  kvctl route xds-bootstrap envoy --server 127.0.0.1:18000 > envoy.json
  envoy -c envoy.json

\b
  kvctl route xds-bootstrap grpc --server 127.0.0.1:18000 > grpc.json
  GRPC_XDS_BOOTSTRAP=grpc.json ./client xds:///web"""

log = logging.getLogger("kvstore.services.routing.xds")


@route_command("xds", EPILOG)
@optional_services_option
@keep_empty_option
@flag("--listen HOST:PORT", "Address for xDS clients. Port 0: any free port.", required=True)
@flag(
    "--envoy-listener [SERVICE=[tcp://]]HOST:PORT",
    "Give every Envoy a listener for the service at this address: for HTTP, or with tcp:// for any protocol. "
    "Without SERVICE, the listener routes by host and path. Can be repeated.",
    to="listeners",
    multiple=True,
)
@switch(
    "--prefer-zone", "Send a client that has a zone to instances in that zone while at least one is ready."
)
@flag("--cert-file FILE", "Serve TLS with this certificate.")
@flag("--key-file FILE", "Private key of --cert-file.")
@flag("--client-ca-file FILE", "Require client certificates signed by this CA.")
async def xds(settings: Settings, /, **options: Any) -> int:
    """Run an xDS control plane (ADS) for Envoy and gRPC clients.

    Draining instances keep their connections and get no new requests. While the store is unavailable, clients
    keep the last known instances.
    """
    host, port = listen_address("--listen", options["listen"])
    check_key_pair(options, "cert_file", "key_file")
    if options["client_ca_file"] and not options["cert_file"]:
        raise click.UsageError("--client-ca-file is for TLS: it needs --cert-file and --key-file")
    try:
        from kvstore.services.routing.xds.catalogue import Catalogue
    except ImportError:
        raise CommandFailed(MISSING) from None

    names = options["service"]
    catalogue = Catalogue(names, _listeners(options, names), prefers_zone=options["prefer_zone"])
    warnings = SettingWarnings(
        {
            **NO_ROUTE_OPTIONS,
            Setting.TLS: "its cluster does not use TLS, so only a tcp:// listener can reach them",
            Setting.MIXED_PROTOCOLS: "a cluster has one protocol, so Envoy uses HTTP/1.1 for all of them",
        }
    )
    tls = None
    if options["cert_file"]:
        tls = Tls(options["cert_file"], options["key_file"], options["client_ca_file"])
    server = XdsServer(catalogue, host, port, tls)
    # The server starts first, so that clients can connect while the store is unreachable.
    await start_server(server, options["listen"])
    try:
        async with following(
            settings,
            (RoutePools(catalogue.update, always=True).update, warnings.update),
            service=names,
            keep_empty=options["keep_empty"],
            resolve=with_ip_addresses,
        ) as stopped:
            if catalogue.snapshot() is None:
                log.warning(
                    "the instances of %s are not known yet; until then clients get no response and keep their "
                    "current configuration",
                    ", ".join(names) or "the services",
                )
            await stopped.wait()
        return 0
    finally:
        await server.stop()


def _listeners(options: dict[str, Any], services: list[str]) -> list[EnvoyListener]:
    by_address: dict[str, EnvoyListener] = {}
    for text in options["listeners"]:
        try:
            listener = parse_listener(text, has_routes=not services)
        except ValueError as error:
            refuse("--envoy-listener", str(error))
        address = listener.name.partition("@")[2]
        if not services and listener.service and not NAME.fullmatch(listener.service):
            refuse("--envoy-listener", f"{text!r}: {listener.service!r} is not the name of a service")
        if services and listener.service not in services:
            refuse("--envoy-listener", f"{text!r}: there is no --service {listener.service}")
        if address in by_address:
            other = by_address[address].service or "all routes"
            refuse("--envoy-listener", f"{text!r}: {address} is already the listener of {other}")
        by_address[address] = listener
    return list(by_address.values())
