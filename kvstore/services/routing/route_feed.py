"""Follows the claims to routes, and passes on a new table whenever an owner or stored access rules change.

A *claim* is a key that reserves a route for a service, and the service with the oldest claim is the route's *owner*
(kvstore/catalog/routes.py). An instance *lists* a route if the route is in the instance's `routes` field.

An announcer deletes a claim only when no instance lists the route. So if a route's last claim vanishes while an
instance of the owner still lists the route, the store was probably emptied or restored, and the instance's announcer is
about to claim the route again. Such a claim is *lost*. Its route is kept while the router still has an instance that
lists the route, but for at most keep_s seconds. view.py decides how long the router keeps a vanished instance.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence

from kvstore.catalog.route_rules import RouteRules, decode_rules
from kvstore.catalog.routes import ROUTES_ROOT, Claim, Route, RouteTable, parse_claim, parse_rules_key
from kvstore.client import Client
from kvstore.client.results import Event, KeyValue
from kvstore.services.prefix_follower import PrefixFollower

log = logging.getLogger(__name__)


class RouteFeed(PrefixFollower):
    """Maintains the table of routes, and logs its changes, its conflicts and invalid claims."""

    def __init__(
        self,
        client: Client,
        keep_s: float,
        is_listed_by: Callable[[Route, str], bool],
        pass_on: Callable[[RouteTable], None],
        flush: Callable[[str], None] = lambda service: None,
    ) -> None:
        """`is_listed_by` returns whether an instance of a service lists a route. `flush` passes on a service's
        postponed changes, which its new routes must not overtake."""
        super().__init__(client, ROUTES_ROOT.encode())
        self._keep_s = keep_s
        self._is_listed_by = is_listed_by
        self._pass_on = pass_on
        self._flush = flush
        self._claims: dict[bytes, Claim] = {}
        self._rules_keys: set[bytes] = set()
        self._changed_rules: dict[tuple[str, Route], RouteRules | None] = {}  # not yet in the table
        self._claimants: dict[Route, list[Claim]] = {}
        self._losers: dict[Route, list[str]] = {}  # the conflicts that were logged
        # Lost claims by service and route, with the timers that drop them.
        self._kept_claims: dict[str, dict[Route, asyncio.TimerHandle]] = {}
        self._table = RouteTable()
        self._has_passed_on = False

    def load(self, kvs: Sequence[KeyValue], revision: int) -> None:
        known = dict.fromkeys([*self._claims, *self._rules_keys])
        self._update(self._store((known | {kv.key: kv for kv in kvs}).items()))

    def apply(self, events: Sequence[Event], revision: int) -> None:
        routes = self._store((event.kv.key, event.kv if event.type == "PUT" else None) for event in events)
        for service in {claim.service for route in routes for claim in self._claimants.get(route, ())}:
            self._flush(service)
        self._update(routes)

    def service_changed(self, service: str) -> None:
        """Drops the service's lost claims to routes that it no longer lists."""
        if service in self._kept_claims:
            self._update(list(self._kept_claims[service]))

    def close(self) -> None:
        for timers in self._kept_claims.values():
            for timer in timers.values():
                timer.cancel()

    def _store(self, entries: Iterable[tuple[bytes, KeyValue | None]]) -> list[Route]:
        """Takes keys with their entries, or with None if they are gone. Returns the affected routes."""
        routes = []
        for key, kv in entries:
            if subject := parse_rules_key(key):
                (self._rules_keys.discard if kv is None else self._rules_keys.add)(key)
                self._changed_rules[subject] = None if kv is None else decode_rules(kv.value)
                continue
            if (old := self._claims.get(key)) is not None:
                if kv is not None and (old.revision, old.is_announced) == (kv.create_revision, kv.lease != 0):
                    continue
                del self._claims[key]
                self._claimants[old.route].remove(old)
                if not self._claimants[old.route]:
                    del self._claimants[old.route]
                routes.append(old.route)
            if kv is not None:
                try:
                    claim = self._claims[key] = parse_claim(key, kv.create_revision, kv.lease)
                except ValueError as error:
                    log.warning("ignoring the key %r: %s", key.decode(errors="replace"), error)
                    continue
                self._claimants.setdefault(claim.route, []).append(claim)
                routes.append(claim.route)
        return routes

    def _update(self, routes: Iterable[Route], may_keep: bool = True) -> None:
        """Determines the owners of these routes, and passes the table on if one has changed."""
        changes, announced = {}, set()
        for route in routes:
            previous, oldest = self._table.owner(route), self._oldest_claim(route)
            owner, is_announced = oldest.service, oldest.is_announced
            if previous and not owner and may_keep and self._keep_s and self._is_listed_by(route, previous):
                self._keep(route, previous)
                continue
            self._stop_keeping(route, previous)
            if (owner, is_announced) != (previous, self._table.is_announced(route)):
                changes[route] = owner
            if is_announced:
                announced.add(route)
        if self._changed_rules:
            self._table, self._changed_rules = self._table.with_rules(self._changed_rules), {}
        elif self._has_passed_on and not changes:
            return
        self._table = self._table.with_owners(changes, announced)
        # If passing the table on raises an exception, the next list repeats it.
        should_log, self._has_passed_on = self._has_passed_on, False
        self._pass_on(self._table)
        self._has_passed_on = True
        if should_log:
            for route, owner in changes.items():
                log.info("route %s %s", route, f"-> {owner}" if owner else "removed")

    def _oldest_claim(self, route: Route) -> Claim:
        """Returns the oldest claim to a route, or one of the service "" if there is none. Logs a new conflict."""
        claims = sorted(self._claimants.get(route, ()), key=lambda claim: (claim.revision, claim.service))
        owner, *losers = [claim.service for claim in claims] or [""]
        if not losers:
            self._losers.pop(route, None)
        elif losers != self._losers.get(route):
            self._losers[route] = losers
            log.warning("the route %s stays with %s; also claimed by %s", route, owner, ", ".join(losers))
        return claims[0] if claims else Claim("", route, 0)

    def _keep(self, route: Route, service: str) -> None:
        timers = self._kept_claims.setdefault(service, {})
        if route not in timers:
            timers[route] = asyncio.get_running_loop().call_later(
                self._keep_s, lambda: self._update([route], may_keep=False)
            )
            log.warning("the claim to %s disappeared; keeping the route for %g s", route, self._keep_s)

    def _stop_keeping(self, route: Route, service: str) -> None:
        if route in (timers := self._kept_claims.get(service, {})):
            timers.pop(route).cancel()
            if not timers:
                del self._kept_claims[service]
