"""Follows the claims to routes, and passes on a new table whenever an owner changes.

Lost claims. If the last claim to a route vanishes while an instance of its owner still lists the route, nobody has
removed the route: the store was emptied or restored, and the instance's announcer is about to claim it again. The route
is then kept for as long as such an instance is routed to (view.py), and for keep_s seconds at most.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence

from kvstore.client import Client
from kvstore.client.results import Event, KeyValue
from kvstore.services.routing.prefix_follower import PrefixFollower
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
        self._kept: dict[Claim, asyncio.TimerHandle] = {}  # lost claims, with the timers that drop them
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
        if any(claim.service == service for claim in self._kept):
            self._rebuild()

    def close(self) -> None:
        for timer in self._kept.values():
            timer.cancel()

    def _rebuild(self, expired: Claim | None = None) -> None:
        before = self._table or RouteTable()
        claimed = {claim.route for claim in self._claims.values()}
        lost = {Claim(owner, route, 0) for route, owner in before.owners.items() if route not in claimed}
        kept = {
            claim
            for claim in lost - {expired}
            if self._keep_s and self._is_listed_by(claim.route, claim.service)
        }
        for claim in self._kept.keys() - kept:
            self._kept.pop(claim).cancel()
        for claim in kept - self._kept.keys():
            self._kept[claim] = asyncio.get_running_loop().call_later(self._keep_s, self._rebuild, claim)
            log.warning("the claim to %s disappeared; keeping the route for %g s", claim.route, self._keep_s)
        table = RouteTable([*self._claims.values(), *kept])
        if self._table is None or table.owners != before.owners:
            self._pass_on(table)
            if self._table is not None:
                _log_changes(before, table)
        self._table = table
        for route, losers in table.conflicts.items():
            if losers != before.conflicts.get(route):
                owner = table.owners[route]
                log.warning("the route %s stays with %s; also claimed by %s", route, owner, ", ".join(losers))


def _log_changes(before: RouteTable, after: RouteTable) -> None:
    for route, service in after.owners.items():
        if before.owners.get(route) != service:
            log.info("route %s -> %s", route, service)
    for route in before.owners.keys() - after.owners.keys():
        log.info("route %s removed", route)
