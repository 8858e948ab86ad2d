"""kvctl services routes and release: show which service owns each route, and delete an owner's claim."""

from __future__ import annotations

import contextlib
import json
from collections import Counter
from typing import Any

import click

from kvstore import client as aio
from kvstore.cli.commands.services.options import form_of
from kvstore.cli.commands.services.table import print_table
from kvstore.cli.failures import CommandFailed
from kvstore.cli.options import Command, Parsed, Settings
from kvstore.cli.run import with_client
from kvstore.client import Compare, Op
from kvstore.client.errors import PermissionDenied
from kvstore.services.readiness.route_claims import SYNC_S
from kvstore.services.readiness.stored import load, load_routes
from kvstore.shared.instance import ROOT, prefix
from kvstore.shared.routes import ROUTES_ROOT, Route, claim_key, parse_route, read_table

GUIDE = "\n\nGuide: docs/how-to/routes.md."


@click.command(
    "routes",
    cls=Command,
    epilog="\b\nExamples:\n  kvctl services routes\n  kvctl services routes -w json" + GUIDE,
)
@click.pass_obj
def routes(settings: Settings) -> None:
    """List every route with its owner, the owner's ready instances, and competing services.

    Competing services claim the route too, but receive none of its requests. They are listed in the order in which
    they would take it over. The number of ready instances is ? if the user may not read all services.
    """
    form = form_of(settings)

    async def read(client: aio.Client) -> list[dict[str, Any]]:
        table, invalid = read_table((await _read_claims(client)).items())
        for key, reason in invalid.items():
            click.echo(f"{key.decode(errors='replace')!r} is ignored: {reason}", err=True)
        ready = None
        with contextlib.suppress(PermissionDenied):
            ready = Counter(one.service for _, one in (await load(client, ROOT.encode()))[0] if one.is_ready)
        return [
            {
                "route": str(route),
                "service": owner,
                "ready": None if ready is None else ready[owner],
                "competing": table.conflicts.get(route, []),
            }
            for route, owner in sorted(table.owners.items(), key=lambda item: (item[0].host, item[0].path))
        ]

    found = with_client(settings, read)
    if form == "json":
        click.echo(json.dumps(found))
        return
    from rich.table import Column, Table
    from rich.text import Text

    table = Table(*(Column(name, overflow="fold") for name in ("route", "service", "ready", "competing")))
    for one in found:
        ready = "?" if one["ready"] is None else str(one["ready"])
        table.add_row(*map(Text, (one["route"], one["service"], ready, " ".join(one["competing"]))))
    print_table(table, "no route is claimed")


@click.command(
    "release",
    cls=Command,
    epilog="\b\nExamples:\n  kvctl services release shop.example/api\n  kvctl services release '*.example'"
    + GUIDE,
)
@click.argument("route", type=Parsed("route", parse_route))
@click.pass_obj
def release(settings: Settings, route: Route) -> None:
    """Delete the claim of the service that owns ROUTE.

    The competing service with the oldest claim becomes the owner immediately. If instances of the previous owner still
    list the route, they claim it again, behind all competing services.
    """

    async def do(client: aio.Client) -> None:
        claims = await _read_claims(client)
        owner = read_table(claims.items())[0].owners.get(route)
        if owner is None:
            raise CommandFailed(
                f"no service claims the route {route}; kvctl services routes lists the routes"
            )
        is_listed = None
        with contextlib.suppress(PermissionDenied):
            is_listed = any(str(route) in one.routes for _, one in (await load(client, prefix(owner)))[0])
        key = claim_key(owner, route)
        try:
            result = await client.txn([Compare.create_revision(key) == claims[key]], [Op.delete(key)])
        except PermissionDenied:
            raise CommandFailed(f"cannot release {route}: this user may not write {key.decode()}") from None
        if not result.succeeded:
            raise CommandFailed(
                f"the claim of {owner} to {route} has just changed, so nothing was released; "
                "check kvctl services routes"
            )
        click.echo(f"{route}: released by {owner}")
        successor = (await load_routes(client)).owners.get(route)
        click.echo(f"{route}: now owned by {successor}" if successor else f"{route}: no service owns it now")
        if is_listed is not False:
            click.echo(f"Warning: {_claimed_again(owner, successor, is_certain=bool(is_listed))}", err=True)

    with_client(settings, do)


def _claimed_again(owner: str, successor: str | None, *, is_certain: bool) -> str:
    who = f"running instances of {owner} {'list the route and' if is_certain else 'that list the route'}"
    behind = f", behind {successor}" if successor not in (None, owner) else ""
    return (
        f"{who} will claim it again within {SYNC_S:g} s{behind}; "
        "to prevent this, stop them or announce them without the route"
    )


async def _read_claims(client: aio.Client) -> dict[bytes, int]:
    """Returns the create revision of each claim, by key. Raises CommandFailed if the user may not read the claims."""
    try:
        result = await client.get(ROUTES_ROOT, prefix=True, keys_only=True)
    except PermissionDenied:
        raise CommandFailed(
            f"cannot read the routes: this user needs read permission on {ROUTES_ROOT}"
        ) from None
    return {kv.key: kv.create_revision for kv in result.kvs}
