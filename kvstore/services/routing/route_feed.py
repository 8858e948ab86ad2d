"""Follows the claims to routes, and passes on a new table whenever an owner changes.

A *claim* is a key that reserves a route for a service, and the service with the oldest claim is the route's *owner*
(kvstore/shared/routes.py). An instance *lists* a route if the route is in the instance's `routes` field.

An announcer deletes a claim only when no instance lists the route. So if a route's last claim vanishes while an
instance of the owner still lists the route, the store was probably emptied or restored, and the instance's announcer is
about to claim the route again. Such a claim is *lost*. Its route is kept while the router still has an instance that
lists the route, but for at most keep_s seconds. view.py decides how long the router keeps a vanished instance.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence

from kvstore.client import Client
from kvstore.client.results import Event, KeyValue
from kvstore.services.prefix_follower import PrefixFollower
from kvstore.shared.routes import ROUTES_ROOT, Claim, Route, RouteTable, parse_claim

log = logging.getLogger(__name__)


class RouteFeed(PrefixFollower):
    """Maintains the table of routes, and logs its changes, its conflicts and invalid claims."""

    def __init__(
        self,
        client: Client,
        keep_s: float,
        is_listed_by: Callable[[Route, str], bool],
        pass_on: Callable[[RouteTable], None],
    ) -> None:
        """`is_listed_by` returns whether an instance of a service lists a route."""
        super().__init__(client, ROUTES_ROOT.encode())
        self._keep_s = keep_s
        self._is_listed_by = is_listed_by
        self._pass_on = pass_on
        self._claims: dict[bytes, Claim] = {}
        # Lost claims, with the timers that drop them.
        self._kept_claims: dict[Claim, asyncio.TimerHandle] = {}
        self._table: RouteTable | None = None

    def load(self, kvs: Sequence[KeyValue], revision: int) -> None:
        self._claims.clear()
        self.apply([Event("PUT", kv) for kv in kvs], revision)

    def apply(self, events: Sequence[Event], revision: int) -> None:
        for event in events:
            key = event.kv.key
            if event.type == "DELETE":
                self._claims.pop(key, None)
                continue
            try:
                self._claims[key] = parse_claim(key, event.kv.create_revision)
            except ValueError as error:
                log.warning("ignoring the key %r: %s", key.decode(errors="replace"), error)
        self._rebuild()

    def service_changed(self, service: str) -> None:
        """Drops the service's lost claims to routes that it no longer lists."""
        if any(claim.service == service for claim in self._kept_claims):
            self._rebuild()

    def close(self) -> None:
        for timer in self._kept_claims.values():
            timer.cancel()

    def _rebuild(self, expired: Claim | None = None) -> None:
        old_table = self._table or RouteTable()
        claimed_routes = {claim.route for claim in self._claims.values()}
        lost_claims = {
            Claim(owner, route, 0) for route, owner in old_table.owners.items() if route not in claimed_routes
        }
        claims_to_keep = {
            claim
            for claim in lost_claims - {expired}
            if self._keep_s and self._is_listed_by(claim.route, claim.service)
        }
        for claim in self._kept_claims.keys() - claims_to_keep:
            self._kept_claims.pop(claim).cancel()
        for claim in claims_to_keep - self._kept_claims.keys():
            self._kept_claims[claim] = asyncio.get_running_loop().call_later(
                self._keep_s, self._rebuild, claim
            )
            log.warning("the claim to %s disappeared; keeping the route for %g s", claim.route, self._keep_s)
        table = RouteTable([*self._claims.values(), *claims_to_keep])
        if self._table is None or table.owners != old_table.owners:
            self._pass_on(table)
            if self._table is not None:
                _log_changes(old_table, table)
        self._table = table
        for route, losers in table.conflicts.items():
            if losers != old_table.conflicts.get(route):
                owner = table.owners[route]
                log.warning("the route %s stays with %s; also claimed by %s", route, owner, ", ".join(losers))


def _log_changes(before: RouteTable, after: RouteTable) -> None:
    for route, service in after.owners.items():
        if before.owners.get(route) != service:
            log.info("route %s -> %s", route, service)
    for route in before.owners.keys() - after.owners.keys():
        log.info("route %s removed", route)
