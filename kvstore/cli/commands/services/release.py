"""kvctl services release: releases a route, or moves it to another service."""

import asyncio
import contextlib

import click

from kvstore import client as aio
from kvstore.catalog.candidates import route_candidates
from kvstore.catalog.instance import prefix
from kvstore.catalog.routes import NAME, Route, claim_key, parse_route, read_table, rules_key
from kvstore.cli.commands.services.routes import GRANT_READ, read_claims
from kvstore.cli.failures import CommandFailed
from kvstore.cli.options import Command, Parsed, Settings, flag
from kvstore.cli.run import with_client
from kvstore.client import Compare, Op
from kvstore.client.errors import PermissionDenied
from kvstore.client.recipes.own_keys import wait_event
from kvstore.services.readiness.route_claims import YIELD_S
from kvstore.services.readiness.stored import load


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
    """Delete the claim of the service that owns ROUTE, and the access rules that the store keeps for it.

    The competing service with the oldest claim, or the one named by --to, becomes the owner immediately. If instances
    of the previous owner still list the route, they claim it again, behind all competing services. The route is
    public afterward, unless its ready instances have access rules.
    """
    if target and not NAME.fullmatch(target):
        raise click.BadParameter(f"{target!r} is not the name of a service", param_hint="'--to'")

    async def release_route(client: aio.Client) -> None:
        if target:
            await _wait_for_claim(client, route, target)
        claims = await read_claims(client)
        table = read_table(claims.values())[0]
        private_services = [name for name, rules in table.stored_rules.items() if str(route) in rules]
        if (owner := table.owners.get(route)) is None:
            if target or not private_services:
                raise CommandFailed(
                    f"no service claims the route {route}; kvctl services routes lists the routes"
                )
            return await _delete(client, route, [], [], private_services)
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
        guards = [Compare.create_revision(key) == claims[key].create_revision for key in guarded_keys]
        await _delete(
            client, route, guards, keys, [one for one in releasing_services if one in private_services]
        )
        click.echo(f"{route}: released by {', '.join(releasing_services)}")
        successor = next(iter(claimants[len(releasing_services) :]), None)
        click.echo(f"{route}: now owned by {successor}" if successor else f"{route}: no service owns it now")
        if owner_lists_route is not False and not target:
            click.echo(
                f"Warning: {_reclaim_warning(owner, successor, is_certain=bool(owner_lists_route))}", err=True
            )

    with_client(settings, release_route)


async def _delete(
    client: aio.Client, route: Route, guards: list[Compare], claims: list[bytes], private_services: list[str]
) -> None:
    """Deletes these claims, and the route's stored rules in these services. Raises CommandFailed."""
    keys = [*claims, *(rules_key(service, route) for service in private_services)]
    try:
        result = await client.txn(guards, [Op.delete(key) for key in keys])
    except PermissionDenied:
        needed = " and ".join(key.decode() for key in keys)
        raise CommandFailed(f"cannot release {route}: this user may not write {needed}") from None
    if not result.succeeded:
        raise CommandFailed(
            f"the claims to {route} have just changed, so nothing was released; check kvctl services routes"
        )
    if private_services:
        click.echo(f"{route}: deleted the stored access rules of {', '.join(private_services)}")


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
    table, members = read_table([own_claim])[0], [instance for _, instance in instances]
    if not route_candidates(route, table, members, instances.shares.get(target)).receivers:
        raise CommandFailed(
            f"{target} has no ready instance for the route, so nothing was released; "
            f"kvctl services wait {target} waits for one"
        )


def _reclaim_warning(owner: str, successor: str | None, *, is_certain: bool) -> str:
    who = f"running instances of {owner} {'list the route and' if is_certain else 'that list the route'}"
    behind = f", behind {successor}" if successor else ""
    return f"{who} will claim it again{behind}; to prevent this, stop them or announce them without the route"
