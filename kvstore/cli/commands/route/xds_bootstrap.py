"""kvctl route xds-bootstrap: prints the bootstrap file with which Envoy or a gRPC client finds `kvctl route xds`."""

import json
import socket
from typing import Any

import click

from kvstore.catalog.instance import InvalidInstance, split_address
from kvstore.cli.commands.route.shared import check_key_pair
from kvstore.cli.options import Command, Settings, flag, switch
lazy from kvstore.services.routing.xds import bootstrap


def _check_addresses(_: click.Context, __: click.Parameter, value: Any) -> Any:
    """Validates `value`, which is one address, several addresses, or "" if the flag is not given."""
    try:
        for address in filter(None, [value] if isinstance(value, str) else value):
            split_address(address)
    except InvalidInstance as error:
        raise click.BadParameter(error.reason) from None
    return value


EPILOG = """\b
Examples:
  kvctl route xds-bootstrap envoy --server 127.0.0.1:18000 > envoy.json
  kvctl route xds-bootstrap grpc --server 10.0.0.1:18000 --server 10.0.0.2:18000 --zone a > grpc.json"""


@click.command("xds-bootstrap", cls=Command, epilog=EPILOG)
@click.argument("client", type=click.Choice(["envoy", "grpc"]))
@flag(
    "--server HOST:PORT",
    "Address of `kvctl route xds`. Can be repeated: clients use another one if the first fails.",
    to="servers",
    required=True,
    multiple=True,
    callback=_check_addresses,
)
@flag("--node-id", "Name of the client in logs.  [default: the host name]")
@flag("--zone", "Zone of the client, for --prefer-zone.")
@switch("--delta", "Envoy: use incremental xDS.", to="is_delta")
@flag(
    "--admin HOST:PORT",
    "Envoy: address of its administration port.  [default: none]",
    callback=_check_addresses,
)
@flag("--ca-file FILE", "Use TLS, and verify the control plane's certificate with this CA.")
@flag("--cert-file FILE", "Client certificate for the control plane.")
@flag("--key-file FILE", "Private key of --cert-file.")
@click.pass_obj
def xds_bootstrap(settings: Settings, /, client: str, **options: Any) -> int:
    """Print the bootstrap file with which Envoy or gRPC clients find `kvctl route xds`."""
    check_key_pair(options, "cert_file", "key_file")
    if options["cert_file"] and not options["ca_file"]:
        raise click.UsageError("--cert-file is for TLS: it needs --ca-file")
    if client == "grpc" and (options["is_delta"] or options["admin"]):
        raise click.UsageError("--delta and --admin are for Envoy only")
    options["node_id"] = options["node_id"] or socket.gethostname()
    make = bootstrap.envoy if client == "envoy" else bootstrap.grpc
    click.echo(json.dumps(make(bootstrap.Client(**options)), indent=2))
    return 0
