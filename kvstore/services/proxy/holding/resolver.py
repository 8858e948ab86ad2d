"""Decides whether a request is forwarded, held or rejected. Pure.

A held request is resolved again after every update, so the first row that is true at that moment applies. Its time is
up `hold_s` after the event, or `hold_s` after it was first held, whichever is sooner.

    State       The route...                                Event that begins the gap         When the time is up
    unknown     matches no claim                            none: 404 immediately
    moved       has no owner, and is not replaced           it lost its last instance         wider route, or 404
    starting    has only covers, and a lister is starting   it lost its last lister           the covers
    restarting  has only covers, and awaits its lister      it lost its last lister           the covers
    serving     has a candidate that accepts the request    none: forwarded immediately
    refusing    has only candidates that are down           the first refusal                 502 or 503
    empty       has no candidate, or is not loaded yet      it lost its last candidate        503

A route's *owner* is the service that claims it. A *lister* is a usable instance of the owner that lists exactly the
route, and a *cover* is one that lists a wider route, such as example.com for example.com/api. The *candidates* are the
listers, or else the covers. The proxy's start counts as the loss of every lister.

A route *awaits* its last lister if that instance listed no wider route, and was deregistered without a drain or a
weight of 0. The wait ends when a new cover becomes ready. In all other cases, the covers serve immediately. A moved
route is held because 404 would tell clients and caches that the site does not exist.
"""

import math
from dataclasses import dataclass
from typing import Final

from kvstore.catalog.routes import Route, RouteTable
from kvstore.services.proxy.holding.listed import Phase, RouteState
from kvstore.services.proxy.holding.moved import MovedRoutes
from kvstore.services.proxy.listings import Listings

RECONNECT_S: Final = 1.0
"""The seconds after which a held request is resolved again if its gap may end without an update. An application can
restart between two health checks, and no update reports that a starting instance has failed."""


class Forward:
    """The request goes to a service. `outlasted` is set if the route is restarting but the request's time is up."""

    def __init__(self, service: str, route: Route | None, outlasted: RouteState | None = None) -> None:
        self.service, self.route, self.outlasted = service, route, outlasted


@dataclass
class Reject:
    """The request gets an error response. `detail` is only logged."""

    service: str
    status: int
    text: str
    detail: str = ""


@dataclass
class Hold:
    """The request waits for an update of its `successor` or else its service, at most until the time `until`."""

    service: str
    until: float
    if_full: Forward | Reject  # applies if no more requests can be held
    successor: str = ""


@dataclass
class Failure:
    """No instance has taken a forwarded request. If there were candidates, they have been down since `since`."""

    attempt: Forward
    refusal: Reject | None = None
    since: float = 0.0
    retry_s: float = RECONNECT_S


class Resolver:
    """Knows the routes and their gaps. If `only_service` is given, it gets every request, and routes are ignored."""

    def __init__(self, only_service: str, hold_s: float, now: float) -> None:
        self.routes: RouteTable | None = None  # None until the routes are loaded
        self.listings: dict[str, Listings] = {}  # by service
        self.starting_routes: dict[str, set[str]] = {}  # see Directory
        self.initial = RouteState(Phase.EMPTY, now)  # The proxy cannot know how long a service has been down.
        self._only_service, self._hold_s = only_service, hold_s
        self._moved = MovedRoutes(hold_s)

    def resolve(
        self, host: str, path: str, held_since: float, previous: Hold | Failure | None, now: float
    ) -> Forward | Hold | Reject:
        """Returns a request's next step. `held_since` is `now` unless it has been held before."""
        route, service, moved_at = self._match(host, path, held_since, now)
        if not service:
            if self.routes is None:  # empty
                reject = Reject("", 503, "the routes have not been loaded from the store yet")
                return _hold_or(reject, self._limit(self.initial.since, held_since), now)
            if route is None:  # unknown
                return Reject("", 404, "no route matches this host and path")
            reject = Reject("", 503, "no instance is ready for this host and path")  # moved
            return _hold_or(reject, self._limit(moved_at, held_since), now, RECONNECT_S)
        listings = self.listings.get(service)
        if listings is None:  # The first request creates the service.
            return Forward(service, route)
        failure = previous if isinstance(previous, Failure) else None
        if failure is not None and (failure.attempt.service != service or failure.attempt.route != route):
            failure = None  # The routes have changed during the attempt.
        if route is not None and failure is None:
            awaited = previous.successor if isinstance(previous, Hold) else ""
            if successor := self._successor(service, route, awaited):
                own = self._listed(service, route)  # starting
                if own.phase is not Phase.SERVING and now < (limit := self._limit(own.since, held_since)):
                    return Hold(service, min(limit, now + RECONNECT_S), Forward(service, route), successor)
        restart = listings.restart(route)
        if restart is not None and now < (limit := self._limit(restart.since, held_since)):  # restarting
            return Hold(service, limit, self._no_candidate(service))
        if failure is None or failure.attempt.outlasted is not restart:  # serving, until an attempt fails
            return Forward(service, route, restart)
        # After a change of owner, the gap began no earlier than under the previous owner.
        if failure.refusal is not None:  # refusing
            limit = self._limit(max(failure.since, moved_at), held_since)
            return _hold_or(failure.refusal, limit, now, failure.retry_s)
        state = listings.state(route)  # empty
        since = now if state.phase is Phase.SERVING else state.since
        return _hold_or(self._no_candidate(service), self._limit(max(since, moved_at), held_since), now)

    def _limit(self, since: float, held_since: float) -> float:
        """Returns when a request's time is up in a gap that began at `since`."""
        return min(since, held_since) + self._hold_s

    def _no_candidate(self, service: str) -> Reject:
        if self.listings[service].state(None).phase is Phase.EMPTY:
            return Reject(service, 503, f"no instance of {service} is ready")
        return Reject(service, 503, f"no ready instance of {service} lists this route")

    def _match(self, host: str, path: str, held_since: float, now: float) -> tuple[Route | None, str, float]:
        """Returns a request's route, its owner or "", and the start of its gap if the route is moved, or else 0."""
        if self._only_service or self.routes is None:
            return None, self._only_service, 0.0
        matched = self.routes.match_route(host, path)
        moved = self._moved.match(self.routes, host, path, now) if self._moved.since else None
        if moved is None:
            return (None, "", 0.0) if matched is None else (matched[0], matched[1], 0.0)
        owner, moved_at = self.routes.owner(moved), self._moved.since[moved]
        if owner or matched is None or self._starting_service(moved):
            return moved, owner, moved_at
        # The wider route replaces the moved route only if it was not there all along.
        own, wider = self._listed(matched[1], moved), self._listed(matched[1], matched[0])
        if wider.phase is not Phase.SERVING or (own.phase is Phase.SERVING and own.since > wider.since):
            is_replaced = False  # In the second case, the lister is back, and its claim follows.
        elif own.phase is Phase.RESTARTING:
            is_replaced = now >= self._limit(own.since, held_since)
        else:
            is_replaced = own.phase is Phase.REPLACED or wider.since >= moved_at
        return (matched[0], matched[1], moved_at) if is_replaced else (moved, "", moved_at)

    def _successor(self, owner: str, route: Route, awaited: str) -> str:
        """Returns the service in which a lister of a covered route is starting, or "". A request that has `awaited`
        the lister of another service also waits for that service to get the claim."""
        if not (self.starting_routes or awaited) or owner not in self.listings:
            return ""
        if not self.listings[owner].audience(route).is_covered:
            return ""
        is_claim_due = awaited != owner and self._listed(awaited, route).phase is Phase.SERVING
        return awaited if is_claim_due else self._starting_service(route)

    def _starting_service(self, route: Route) -> str:
        return next((name for name, routes in self.starting_routes.items() if str(route) in routes), "")

    def _listed(self, service: str, route: Route) -> RouteState:
        """Returns the state that a route has with its listers in a service."""
        return self.listings[service].routes.state(str(route)) if service in self.listings else self.initial

    def set_routes(self, routes: RouteTable, now: float) -> None:
        """Replaces the routes. Those that lose or change their owner keep the gap that they had under that owner."""

        def state_of(owner: str, route: Route) -> RouteState:
            if owner not in self.listings or self._successor(owner, route, ""):
                return self._listed(owner, route)
            restart = self.listings[owner].restart(route)
            is_restarting = restart is not None and now < self._limit(restart.since, now)
            return self._listed(owner, route) if is_restarting else self.listings[owner].state(route)

        if self.routes is not None:
            self._moved.update(self.routes, routes, state_of, now)
        self.routes = routes


def _hold_or(reject: Reject, limit: float, now: float, retry_s: float = math.inf) -> Hold | Reject:
    return Hold(reject.service, min(limit, now + retry_s), reject) if now < limit else reject
