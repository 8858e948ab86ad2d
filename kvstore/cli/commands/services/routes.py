"""kvctl services routes and release: show which service owns each route, and release or move a route.

A *claim* is a key with which a service asks for a route. The service with the oldest claim owns the route.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from collections import defaultdict
from typing import Any

import click

from kvstore import client as aio
from kvstore.cli.commands.services import certificates
from kvstore.cli.commands.services.options import output_format
from kvstore.cli.commands.services.table import print_table
from kvstore.cli.failures import CommandFailed
from kvstore.cli.options import Command, Parsed, Settings, flag
from kvstore.cli.run import with_client
from kvstore.client import Compare, Op
from kvstore.client.errors import PermissionDenied
from kvstore.client.recipes.own_keys import wait_event
from kvstore.services.certificates.plain_hosts import https_hosts
from kvstore.services.certificates.status import Status, error_lines
from kvstore.services.readiness.route_claims import YIELD_S
from kvstore.services.readiness.stored import load
from kvstore.shared.candidates import route_candidates
from kvstore.shared.instance import ROOT, prefix
from kvstore.shared.routes import NAME, ROUTES_ROOT, Route, RouteTable, claim_key, parse_route, read_table

GRANT_READ = "grant it with `kvctl user add USER --no-password --preset router`"


@click.command(
    "routes",
    cls=Command,
    epilog="\b\nExamples:\n  kvctl services routes\n  kvctl services routes -w json",
)
@click.pass_obj
def routes(settings: Settings) -> None:
    """List every route with its owner, the ready instances that serve it, competing services and certificate.

    Competing services claim the route too, but receive none of its requests. They are listed in the order in which
    they would take it over. The number of ready instances is ? if the user may not read all services.

    If the built-in proxy manages certificates and the user may read /kvstore/certificates/, each route also shows
    when its host's certificate expires. The CA's last error, the next attempt and the next step follow the table.
    """
    form, now_ms = output_format(settings), time.time_ns() // 1_000_000

    async def read(client: aio.Client) -> tuple[list[dict[str, Any]], dict[str, Status] | None]:
        table, invalid = _table_of(await _read_claims(client))
        for key, reason in invalid.items():
            click.echo(f"{key.decode(errors='replace')!r} is ignored: {reason}", err=True)
        ready, instances, splits = None, [], {}
        with contextlib.suppress(PermissionDenied):
            stored, _ = await load(client, ROOT.encode())
            instances, splits = [instance for _, instance in stored], stored.shares
            ready = defaultdict(list)
            for instance in instances:
                if instance.is_ready:
                    ready[instance.service].append(instance)
        statuses = await certificates.read_statuses(client, https_hosts(table, instances), now_ms)
        route_records = [
            {
                "route": str(route),
                "service": owner,
                "ready": None
                if ready is None
                else len(route_candidates(route, table, ready[owner], splits.get(owner)).instances),
                "competing": table.conflicts.get(route, []),
                **(
                    {}
                    if statuses is None
                    else {"certificate": certificates.as_json(statuses.get(route.host))}
                ),
            }
            for route, owner in sorted(table.owners.items(), key=lambda item: (item[0].host, item[0].path))
        ]
        return route_records, statuses

    route_records, statuses = with_client(settings, read)
    if form == "json":
        click.echo(json.dumps(route_records))
        return
    from rich.table import Column, Table
    from rich.text import Text

    table = Table(*(Column(name, overflow="fold") for name in ("route", "service", "ready", "competing")))
    if statuses is not None:
        table.add_column("certificate", overflow="fold")
    for record in route_records:
        ready_text = "?" if record["ready"] is None else str(record["ready"])
        cells = [record["route"], record["service"], ready_text, " ".join(record["competing"])]
        if statuses is not None:
            cells.append(certificates.as_cell(statuses.get(record["route"].partition("/")[0]), now_ms))
        table.add_row(*map(Text, cells))
    print_table(table, "no route is claimed")
    for line in (
        *certificates.waiting_lines(statuses or {}),
        *error_lines(statuses or {}, now_ms),
    ):
        click.echo(line)


@click.command(
    "release",
    cls=Command,
    epilog="\b\nExamples:\n  kvctl services release shop.example/api --to api-v2\n"
    "  kvctl services release '*.example'",
)
@click.argument("route", type=Parsed("route", parse_route))
@flag(
    "--to SERVICE",
    "Move the route to this service, which must claim it and have a ready instance.",
    to="target",
)
@click.pass_obj
def release(settings: Settings, route: Route, target: str) -> None:
    """Delete the claim of the service that owns ROUTE.

    The competing service with the oldest claim, or the one named by --to, becomes the owner immediately. If instances
    of the previous owner still list the route, they claim it again, behind all competing services.
    """
    if target and not NAME.fullmatch(target):
        raise click.BadParameter(f"{target!r} is not the name of a service", param_hint="'--to'")

    async def release_route(client: aio.Client) -> None:
        if target:
            await _wait_for_claim(client, route, target)
        claims = await _read_claims(client)
        table = _table_of(claims)[0]
        if (owner := table.owners.get(route)) is None:
            raise CommandFailed(
                f"no service claims the route {route}; kvctl services routes lists the routes"
            )
        if owner == target:
            click.echo(f"{route}: already owned by {owner}")
            return
        claimants = [owner, *table.conflicts.get(route, [])]
        if target:
            await _check_target(client, route, target, claims)
        releasing_services = claimants[: claimants.index(target) if target else 1]
        keys = [claim_key(service, route) for service in releasing_services]
        guarded_keys = [*keys, claim_key(target, route)] if target else keys
        owner_lists_route = None
        with contextlib.suppress(PermissionDenied):
            owner_lists_route = any(
                str(route) in instance.routes for _, instance in (await load(client, prefix(owner)))[0]
            )
        try:
            guards = [Compare.create_revision(key) == claims[key].create_revision for key in guarded_keys]
            result = await client.txn(guards, [Op.delete(key) for key in keys])
        except PermissionDenied:
            needed = " and ".join(key.decode() for key in keys)
            raise CommandFailed(f"cannot release {route}: this user may not write {needed}") from None
        if not result.succeeded:
            raise CommandFailed(
                f"the claims to {route} have just changed, so nothing was released; check kvctl services routes"
            )
        click.echo(f"{route}: released by {', '.join(releasing_services)}")
        successor = next(iter(claimants[len(releasing_services) :]), None)
        click.echo(f"{route}: now owned by {successor}" if successor else f"{route}: no service owns it now")
        if owner_lists_route is not False and not target:
            click.echo(
                f"Warning: {_reclaim_warning(owner, successor, is_certain=bool(owner_lists_route))}", err=True
            )

    with_client(settings, release_route)


async def _wait_for_claim(client: aio.Client, route: Route, service: str) -> None:
    """Waits briefly for a claim that is about to be made: an announcer makes it just after its instance is ready."""
    key = claim_key(service, route)
    with contextlib.suppress(PermissionDenied, TimeoutError):
        instances, revision = await load(client, prefix(service))
        is_claim_expected = any(
            instance.is_ready and str(route) in instance.routes for _, instance in instances
        )
        if is_claim_expected and not (await client.get(key)).kvs:
            async with asyncio.timeout(2 * YIELD_S):
                await wait_event(client, "PUT", key, revision + 1)


async def _check_target(
    client: aio.Client, route: Route, target: str, claims: dict[bytes, aio.KeyValue]
) -> None:
    """Raises CommandFailed unless the service can take over the route's requests now."""
    if claim_key(target, route) not in claims:
        raise CommandFailed(
            f"{target} does not claim the route {route}, so nothing was released; "
            f"announce {target} with --route '{route}' and wait until it is ready"
        )
    try:
        instances, _ = await load(client, prefix(target))
    except PermissionDenied:
        raise CommandFailed(
            f"cannot check that {target} is ready: this user needs read permission on {prefix(target).decode()}; "
            f"{GRANT_READ}"
        ) from None
    own_claim = claims[claim_key(target, route)]
    table, members = _table_of({own_claim.key: own_claim})[0], [instance for _, instance in instances]
    if not route_candidates(route, table, members, instances.shares.get(target)).receivers:
        raise CommandFailed(
            f"{target} has no ready instance for the route, so nothing was released; "
            f"kvctl services wait {target} waits for one"
        )


def _reclaim_warning(owner: str, successor: str | None, *, is_certain: bool) -> str:
    who = f"running instances of {owner} {'list the route and' if is_certain else 'that list the route'}"
    behind = f", behind {successor}" if successor else ""
    return f"{who} will claim it again{behind}; to prevent this, stop them or announce them without the route"


async def _read_claims(client: aio.Client) -> dict[bytes, aio.KeyValue]:
    """Returns the claims by key. Raises CommandFailed if the user may not read the claims."""
    try:
        result = await client.get(ROUTES_ROOT, prefix=True, keys_only=True)
    except PermissionDenied:
        raise CommandFailed(
            f"cannot read the routes: this user needs read permission on {ROUTES_ROOT}; {GRANT_READ}"
        ) from None
    return {kv.key: kv for kv in result.kvs}


def _table_of(claims: dict[bytes, aio.KeyValue]) -> tuple[RouteTable, dict[bytes, str]]:
    return read_table((kv.key, kv.create_revision, kv.lease) for kv in claims.values())
