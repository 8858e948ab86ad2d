"""kvctl services shift: splits a service's traffic between two versions."""

from __future__ import annotations

import contextlib
import time

import click

from kvstore import client as aio
from kvstore.cli.commands.services.options import service_of, service_root
from kvstore.cli.options import PERCENT, Command, Settings, flag, switch
from kvstore.cli.run import with_client
from kvstore.client.errors import PermissionDenied
from kvstore.services.readiness.stored import load, load_routes
from kvstore.services.routing.candidates import listed_routes, route_candidates
from kvstore.services.routing.shift_warnings import shift_warnings, split_deviation
from kvstore.shared.instance import Instance
from kvstore.shared.routes import RouteTable
from kvstore.shared.shares import TrafficSplit, decode_share, encode_share, share_key


@click.command(
    "shift",
    cls=Command,
    epilog="\b\nExamples:\n"
    "  kvctl services shift web --tag v2 --share 10%\n"
    "  kvctl services shift web --tag v2 --share 0%\n"
    "  kvctl services shift web --undo",
)
@click.argument("root", metavar="SERVICE", callback=service_root)
@flag("--tag", "Tag that identifies the instances of the version.")
@flag(
    "--share",
    "Percentage of the service's requests that the tagged instances receive together.",
    type=PERCENT,
)
@switch("--undo", "Remove the traffic split, and distribute requests by instance weight only.")
@click.pass_obj
def shift(settings: Settings, root: bytes, tag: str, share: float | None, undo: bool) -> None:
    """Split traffic: send a percentage of a service's requests to one version, such as a canary.

    All routers apply the split immediately. The other instances receive the remaining requests and stay ready, so a
    rollback is just as fast. While only one side of the split has a ready instance, that side receives all requests.

    A service has one split, which this command replaces. It warns on stderr if instances that were excluded from
    traffic receive requests again, if no instance has the tag, and if the split cannot hold for a route.
    """
    if undo == bool(tag and share is not None) or (undo and (tag or share is not None)):
        raise click.UsageError("give --tag and --share, or --undo alone")
    service = service_of(root)

    new_split = None if share is None else TrafficSplit(tag, share)

    async def store_split(client: aio.Client) -> tuple[list[Instance], RouteTable, TrafficSplit | None]:
        # The read comes before the write, so that a failed read cannot make the command report an error after the split
        # has already changed.
        instances = [instance for _, instance in (await load(client, root))[0]]
        routes = await _routes_of(client, service, instances)
        key = share_key(service)
        if new_split is None:
            previous_kv = next(iter((await client.delete(key, prev_kv=True)).prev_kvs), None)
        else:
            value = encode_share(new_split, time.time_ns() // 1_000_000)
            previous_kv = (await client.put(key, value, prev_kv=True)).prev_kv
        with contextlib.suppress(ValueError):  # routers ignore an invalid split as well
            return instances, routes, decode_share(previous_kv.value) if previous_kv else None
        return instances, routes, None

    instances, routes, old_split = with_client(settings, store_split)
    if new_split is None:
        click.echo(f"{service}: requests are distributed by weight")
    elif any(tag in instance.tags for instance in instances if instance.is_ready):
        click.echo(
            f"{service}: {new_split.percent:g}% for {tag}, {100 - new_split.percent:g}% for the others"
        )
    else:
        click.echo(
            f"{service}: {new_split.percent:g}% for {tag}, once an instance with that tag is ready; none is ready yet"
        )
    for warning in shift_warnings(instances, old_split, new_split):
        click.echo(f"Warning: {warning}", err=True)
    for route in (route for route, owner in routes.owners.items() if owner == service):
        receivers = route_candidates(route, routes, instances, new_split).receivers
        if deviation := split_deviation(receivers, instances, new_split):
            click.echo(f"Warning: {route}: {deviation}", err=True)


async def _routes_of(client: aio.Client, service: str, instances: list[Instance]) -> RouteTable:
    """Returns the routes. If the user may not read them, the service is assumed to own those that it lists."""
    try:
        return await load_routes(client)
    except PermissionDenied:
        return listed_routes(service, instances)
