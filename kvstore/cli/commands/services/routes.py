"""kvctl services routes: shows which service owns each route.

A *claim* is a key with which a service asks for a route. The service with the oldest claim owns the route.
"""

import contextlib
import json
import time
from collections.abc import Set
from dataclasses import asdict, replace
from typing import Any

import click
lazy from rich.table import Column, Table
lazy from rich.text import Text

from kvstore import client as aio
from kvstore.catalog.candidates import route_candidates
from kvstore.catalog.instance import ROOT
from kvstore.catalog.instance_table import InstanceTable
from kvstore.catalog.route_summary import RouteAccess, access_of, format_percent, percentages
from kvstore.catalog.routes import ROUTES_ROOT, RouteTable, read_table
from kvstore.cli.commands.services import certificates
from kvstore.cli.commands.services.options import output_format
from kvstore.cli.commands.services.table import print_table
from kvstore.cli.failures import CommandFailed
from kvstore.cli.options import Command, Settings
from kvstore.cli.run import with_client
from kvstore.client.errors import PermissionDenied
from kvstore.services.certificates.plain_hosts import https_hosts
from kvstore.services.certificates.status import Status, error_lines
from kvstore.services.readiness.stored import load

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

    A private route shows its kinds of access rule, which are "stored" if no ready instance has rules. A route of a
    service with a traffic split shows the percentage of its requests that each instance receives.

    If the built-in proxy manages certificates and the user may read /kvstore/certificates/, each route also shows
    when its host's certificate expires. The CA's last error, the next attempt and the next step follow the table.
    """
    form, now_ms = output_format(settings), time.time_ns() // 1_000_000

    async def read(client: aio.Client) -> tuple[list[dict[str, Any]], dict[str, Status] | None, Set[str]]:
        table, invalid = read_table((await read_claims(client)).values())
        for key, reason in invalid.items():
            click.echo(f"{key.decode(errors='replace')!r} is ignored: {reason}", err=True)
        stored = None
        with contextlib.suppress(PermissionDenied):
            stored, _ = await load(client, ROOT.encode())
        hosts = https_hosts(table, (instance for _, instance in stored or ()))
        statuses = await certificates.read_statuses(client, hosts, now_ms)
        return _records(table, stored, statuses), statuses, stored.shares.keys() if stored else set()

    route_records, statuses, split_services = with_client(settings, read)
    if form == "json":
        click.echo(json.dumps(route_records))
        return

    table = Table(*(Column(name, overflow="fold") for name in ("route", "service", "ready", "competing")))
    has_shares = any(record["shares"] and record["service"] in split_services for record in route_records)
    has_access = any(record["access"] for record in route_records)
    for name, is_shown in (
        ("shares", has_shares),
        ("access", has_access),
        ("certificate", statuses is not None),
    ):
        if is_shown:
            table.add_column(name, overflow="fold")
    for record in route_records:
        ready_text = "?" if record["ready"] is None else str(record["ready"])
        cells = [record["route"], record["service"], ready_text, " ".join(record["competing"])]
        if has_shares:
            shares = record["shares"].items()
            cells.append(", ".join(f"{name} {format_percent(percent)}" for name, percent in shares))
        if has_access:
            cells.append(str(RouteAccess(**record["access"])) if record["access"] else "")
        if statuses is not None:
            cells.append(certificates.as_cell(statuses.get(record["route"].partition("/")[0]), now_ms))
        table.add_row(*map(Text, cells))
    print_table(table, "no route is claimed")
    for line in (
        *certificates.waiting_lines(statuses or {}),
        *error_lines(statuses or {}, now_ms),
    ):
        click.echo(line)


def _records(
    table: RouteTable, stored: InstanceTable | None, statuses: dict[str, Status] | None
) -> list[dict[str, Any]]:
    """Returns the JSON record of each route. `stored` is None if the user may not read the instances, in which case
    only the stored access rules are known."""
    members, splits = (stored.by_service(), stored.shares) if stored else ({}, {})
    records = []
    for route, owner in sorted(table.items(), key=lambda item: (item[0].host, item[0].path)):
        chosen = route_candidates(route, table, members.get(owner, ()), splits.get(owner))
        access = access_of(chosen)
        if access and stored is None:  # The instances may have the same rules.
            access = replace(access, is_stored=False)
        record: dict[str, Any] = {
            "route": str(route),
            "service": owner,
            "ready": None if stored is None else sum(instance.is_ready for instance in chosen.instances),
            "competing": table.conflicts.get(route, []),
            "shares": None if stored is None else percentages(chosen),
            "access": asdict(access) if access else None,
        }
        if statuses is not None:
            record["certificate"] = certificates.as_json(statuses.get(route.host))
        records.append(record)
    return records


async def read_claims(client: aio.Client) -> dict[bytes, aio.KeyValue]:
    """Returns the claims and the stored access rules by key. Raises CommandFailed without permission."""
    try:
        result = await client.get(ROUTES_ROOT, prefix=True)
    except PermissionDenied:
        raise CommandFailed(
            f"cannot read the routes: this user needs read permission on {ROUTES_ROOT}; {GRANT_READ}"
        ) from None
    return {kv.key: kv for kv in result.kvs}
