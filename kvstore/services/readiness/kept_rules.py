"""Keeps the store's record of a route's access rules (catalog/route_rules.py) equal to those of its live instances.

Only the announcers of instances with rules or with allow=all take part. All of them derive the same record from the
service's keys, so replicas with different rules do not overwrite each other. An announcer reads those keys only while
the record differs from its own rules, so the replicas of a settled service cause no requests.
"""

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING

from kvstore.catalog.candidates import route_candidates
from kvstore.catalog.instance import Instance, prefix
from kvstore.catalog.route_rules import RouteRules, combined_rules, encode_rules
from kvstore.catalog.routes import Route, RouteTable, read_table, rules_key
from kvstore.catalog.shares import TrafficSplit, has_share
from kvstore.client.compare import Compare, Op
from kvstore.client.recipes.own_keys import wait_event
from kvstore.services.readiness.stored import load

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.client.results import KeyValue


def rules_to_store(
    route: Route, table: RouteTable, instances: Sequence[Instance], split: TrafficSplit | None
) -> RouteRules | None:
    """Returns what the record of a route should hold, or None for no record. Pure.

    An instance that only stands in, because it is at 0% or lists a covering route, never changes an existing record.
    Otherwise the failure of a private instance would bring back an old password, or open the route."""
    stored = table.stored_rules.get(table.owner(route), {}).get(str(route))
    chosen = route_candidates(route, table, instances, split)
    if chosen.is_covered:
        return stored
    sharing = [instance for instance in chosen.receivers if has_share(instance, split)]
    if any(instance.access or instance.allows_all for instance in sharing):
        return combined_rules(sharing)
    return stored or chosen.rules


async def keep_rules(client: Client, instance: Instance, claims: Sequence[KeyValue]) -> None:
    """Updates the records of a ready instance's routes whenever its service changes. `claims` are the service's keys
    under ROUTES_ROOT. Returns once those are known to be outdated. Raises ClientError."""
    table, service, own = read_table(claims)[0], instance.service, combined_rules([instance])
    stored = table.stored_rules.get(service, {})
    routes = [
        route
        for route in table.owners
        if stored.get(str(route)) != own
        and (str(route) in instance.routes or instance.serves_all_routes or not table.is_announced(route))
    ]
    if not routes:
        await asyncio.Future()
    revisions = {kv.key: kv.mod_revision for kv in claims}
    while True:
        members, revision = await load(client, prefix(service))
        instances, split = [one for _, one in members], members.shares.get(service)
        wanted = {route: rules_to_store(route, table, instances, split) for route in routes}
        if changes := {route: rules for route, rules in wanted.items() if rules != stored.get(str(route))}:
            break
        await wait_event(client, "ANY", prefix(service), revision + 1, prefix=True)
    for route, rules in changes.items():
        key = rules_key(service, route)
        write = Op.delete(key) if rules is None else Op.put(key, encode_rules(rules))
        await client.txn([Compare.mod_revision(key) == revisions.get(key, 0)], [write])
