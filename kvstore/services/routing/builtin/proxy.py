"""The built-in reverse proxy for HTTP/1.1, HTTP/2 and WebSockets.

    client.py ─► BuiltinProxy: selects the service ─► ServiceProxy (service.py): selects an instance

A request that matches no route gets 404. Instances get plain HTTP/1.1, and trailers are dropped.

All services and clients share the process's file descriptors. Each service or client may hold at most a fixed multiple
of the number of free descriptors, so it can use most descriptors, but never all (the dynamic thresholds of Choudhury
and Hahne). The multiples are ordered:

1. A client that holds many descriptors reaches the limit of a service first. The client may be a load balancer, whose
requests
   to other services must still succeed.
2. That client then reaches its own limit, whichever services it uses.
3. The other clients have a higher limit for each service, so they can still use the service that the first client has
saturated.

The idle client connections together count as one more service.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Awaitable, Callable, Set
from functools import partial
from typing import Final

from kvstore.services.routing.builtin.access_log import AccessLog
from kvstore.services.routing.builtin.clients import Client, Clients
from kvstore.services.routing.builtin.connection import Connection
from kvstore.services.routing.builtin.exchange import Exchange
from kvstore.services.routing.builtin.headers import MAX_PASSES, pass_count
from kvstore.services.routing.builtin.holding.moved import MovedRoutes
from kvstore.services.routing.builtin.holding.requests import HeldRequests
from kvstore.services.routing.builtin.holding.states import (
    Covered,
    Empty,
    Forward,
    Gap,
    Hold,
    Moved,
    Reject,
    Replaced,
    Restarting,
    RouteState,
    Serving,
    decide,
)
from kvstore.services.routing.builtin.messages import Request, text
from kvstore.services.routing.builtin.pool import idle_connections
from kvstore.services.routing.builtin.service import Options, ServiceProxy
from kvstore.services.routing.builtin.upstreams import LOOP_DETECTED, Upstream
from kvstore.services.routing.directory import Directory
from kvstore.shared.routes import Route, RouteTable, request_host

MAX_HELD_PER_FREE: Final = 4  # a single client gets 80% of the descriptors for one service
CLIENT_HELD_PER_FREE: Final = 8  # and 89% in total
SERVICE_HELD_PER_FREE: Final = 16  # all clients together get 94% for one service

log = logging.getLogger(__name__)


class BuiltinProxy:
    """Passes each request to its service. Updates may come at any time, and take effect before they return."""

    def __init__(
        self,
        only_service: str,
        options: Options,
        access_log: AccessLog | None = None,
        intercept_plain: Callable[[Exchange, bool], Awaitable[bool]] | None = None,
    ) -> None:
        """If `only_service` is given, it receives every request. Otherwise requests are matched against the routes.
        `intercept_plain` is PlainHttp.intercept() if the proxy serves HTTPS alongside plain HTTP."""
        self.only_service = only_service
        # The services that have a route, an instance or a request in progress.
        self.services: dict[str, ServiceProxy] = {}
        self.routes: RouteTable | None = None  # None until the routes are known
        self.unrouted_count = 0  # requests that matched no route
        self.connections: set[Connection] = set()  # the connections of all clients
        self.clients = Clients(options.trusted)
        self.max_descriptors = 0  # for connections to clients and instances; set by the listener
        self.out_of_descriptors_at = -math.inf  # when that limit last rejected a connection
        self.busy_connections: set[Connection] = set()  # connections and HTTP/2 streams with a request
        self.multiplexed_count = 0  # the busy streams, except for one of each connection
        self.is_stopping = False  # set by the listener; connections then close after each response
        self.options = options
        self.held = HeldRequests()
        self._moved_routes = MovedRoutes(options.hold_s)
        self._starting_routes: dict[str, set[str]] = {}  # see Directory
        # The start counts as the beginning of a gap, because the proxy cannot know how long a service has been down.
        self._initial = Empty(time.monotonic())
        self._intercept_plain = intercept_plain
        self._access_log = access_log
        # Services that are kept only for their requests in progress.
        self._retiring_services: set[str] = set()
        if only_service:
            self._service(only_service)

    def update(self, directory: Directory, changed: Set[str]) -> None:
        for name in changed:
            self._service(name).update(directory.services.get(name, ()), directory.splits.get(name))
        self._starting_routes = directory.starting_routes
        self.held.release(changed)
        removal_candidates = self._retiring_services | changed
        if directory.routes is not self.routes:
            if self.routes is not None:
                self._moved_routes.update(self.routes, directory.routes, self._state, time.monotonic())
                removal_candidates |= {
                    change.before for change in directory.routes.changes_since(self.routes)
                }
            self.held.release_all()
            self.routes = directory.routes
        self._retiring_services = set()
        for name in removal_candidates - {self.only_service}:
            if (
                name in self.services
                and name not in directory.services
                and not directory.routes.route_count(name)
            ):
                if self.services[name].is_closed:
                    del self.services[name]
                else:
                    self._retiring_services.add(name)

    @property
    def is_ready(self) -> bool:
        """Whether a load balancer should send traffic to this proxy."""
        if self.only_service:
            return not self.is_stopping and not self.services[self.only_service].balancer.rotation.is_empty()
        return not self.is_stopping and self.routes is not None

    @property
    def upstreams(self) -> list[Upstream]:
        return [upstream for service in self.services.values() for upstream in service.upstreams]

    def close(self) -> None:
        """Closes the idle connections to instances."""
        for upstream in self.upstreams:
            upstream.pool.close()

    def admit(self, connection: Connection, ip: str) -> Client | None:
        """Registers a new connection and returns its client, or returns None if the connection must be closed."""
        client = self.clients.add(connection, ip)
        if self._free_descriptors() and not self._is_over_limit(client):
            self.connections.add(connection)
            return client
        self.clients.remove(connection, client)
        if not self._free_descriptors():
            self.out_of_descriptors_at = time.monotonic()
        self.clients.warn(f"rejecting a connection from {client.name}: too many open connections")
        return None

    def release(self, connection: Connection, client: Client) -> None:
        """Forgets a connection that admit() has registered."""
        self.connections.discard(connection)
        self.clients.remove(connection, client)

    async def handle(self, exchange: Exchange, client: Client) -> None:
        """Responds to one request."""
        request, started_at = exchange.request, time.monotonic()
        route, service = self._match(request)
        self.busy_connections.add(request.connection)
        client.request_count += 1
        try:
            if request.method == "CONNECT":
                exchange.reject(501, "CONNECT is not supported")
            elif pass_count(request) >= MAX_PASSES:
                problem = f"the request is in a loop: it has passed through the proxy {MAX_PASSES} times"
                self.clients.warn(f"508: {problem} (service {service or 'unknown'}, from {client.name})")
                exchange.reject(LOOP_DETECTED, problem)
            elif self._is_over_limit(client):
                self.clients.warn(f"503: {client.name} has too many open connections")
                exchange.reject(503, "this client has too many open connections")
            else:
                successor = ""
                while True:
                    gap: Gap | None
                    if (
                        self._intercept_plain is not None
                        and (exchange.peer.scheme == b"http" or request.target.startswith(b"/.well-known/"))
                        and await self._intercept_plain(exchange, bool(service))
                    ):
                        break
                    if route is not None and (self._starting_routes or successor):
                        successor = self._successor(route, service, successor)
                        if successor and await self._await_successor(
                            exchange, client, route, service, successor
                        ):
                            route, service = self._match(request, exchange.held_since)
                            continue
                    if service:
                        routes = None if self.only_service else self.routes
                        gap = await self._service(service).respond(
                            exchange, self._descriptor_limit(client), routes, route
                        )
                    else:
                        gap = self._unrouted(request)
                    if gap is None or not await self._outlast(exchange, client, service, gap):
                        break
                    route, service = self._match(request, exchange.held_since)
        finally:
            self.busy_connections.discard(request.connection)
            client.request_count -= 1
            if self._access_log is not None:
                self._access_log.write(exchange, time.monotonic() - started_at, service)

    def reject(self, exchange: Exchange, status: int, reason: str) -> None:
        """Rejects and logs a request that is not passed to handle()."""
        exchange.reject(status, reason)
        if self._access_log is not None:
            self._access_log.write(exchange, 0.0, "")

    def _unrouted(self, request: Request) -> Gap:
        # 404 would tell clients and caches that the site does not exist.
        if self.routes is None:
            return Gap(503, "the routes have not been loaded from the store yet", self._initial)
        if (moved := self._moved_state(request)) is not None:
            return Gap(503, "no instance is ready for this host and path", moved)
        return Gap(404, "no route matches this host and path", None)

    def _successor(self, route: Route, owner: str, awaited: str) -> str:
        """Returns the service for whose instance a request should wait instead of using a covering route, or "". A
        request that has `awaited` the start of another service also waits for that service to get the claim."""
        if owner not in self.services or not self.services[owner].listings.audience(route).is_covered:
            return ""
        if awaited != owner and isinstance(self._exact_state(awaited, route), Serving):
            return awaited
        return self._starting_service(route)

    def _starting_service(self, route: Route) -> str:
        return next((name for name, routes in self._starting_routes.items() if str(route) in routes), "")

    def _exact_state(self, service: str, route: Route) -> RouteState:
        known = self.services.get(service)
        return self._initial if known is None else known.listings.routes.state(str(route))

    def _state(self, service: str, route: Route, awaited: str = "") -> RouteState:
        """Returns the state that a route has as a route of this service. `awaited` is as in _successor()."""
        if self._successor(route, service, awaited):
            exact = self._exact_state(service, route)
            return exact if isinstance(exact, Serving) else Covered(exact.since)
        return (
            self.services[service].listings.state(route, time.monotonic())
            if service in self.services
            else self._initial
        )

    def _decide(self, exchange: Exchange, state: RouteState | None) -> Forward | Hold | Reject:
        now = time.monotonic()
        held_since = now if exchange.held_since is None else exchange.held_since
        if not isinstance(state, Serving):
            exchange.held_since = held_since
        return decide(state, self._moved_state(exchange.request), held_since, self.options.hold_s, now)

    async def _hold(self, exchange: Exchange, client: Client, service: str, hold: Hold) -> bool:
        """Waits for an update of a service. Returns False immediately if no more requests can be held."""
        timeout_s = max(hold.until - time.monotonic(), 0.0)
        return await self.held.wait(service, exchange.request, timeout_s, self._descriptor_limit(client))

    async def _await_successor(
        self, exchange: Exchange, client: Client, route: Route, owner: str, successor: str
    ) -> bool:
        """Returns True when the request should be routed again, or False if it goes to the covering route."""
        decision = self._decide(exchange, self._state(owner, route, successor))
        return isinstance(decision, Hold) and await self._hold(exchange, client, successor, decision)

    async def _outlast(self, exchange: Exchange, client: Client, service: str, gap: Gap) -> bool:
        """Returns True when the request should be routed again, or rejects it and returns False."""
        decision = self._decide(exchange, gap.state)
        if isinstance(decision, Hold):
            if await self._hold(exchange, client, service, decision):
                return True
            self.clients.warn(f"{gap.status}: {gap.text}, and no more requests can be held")
        elif isinstance(decision, Forward) or (
            not service and self._match(exchange.request, exchange.held_since)[1]
        ):
            return True  # The gap has just ended, and a less specific route applies again.
        elif gap.detail:
            log.warning("%d: %s %s", gap.status, gap.text, gap.detail)
        if gap.status == 404:
            self.unrouted_count += 1
        exchange.reject(gap.status, gap.text)
        return False

    def _moved_route(self, request: Request) -> Route | None:
        if not self._moved_routes.states or self.routes is None:
            return None
        host, path = request_host(text(request.authority)), text(request.target).partition("?")[0]
        return self._moved_routes.match(self.routes, host, path, time.monotonic())

    def _moved_state(self, request: Request) -> Moved | None:
        route = self._moved_route(request)
        return None if route is None else self._moved_routes.states[route]

    def _is_replaced(self, moved: Route, covering: Route, service: str, held_since: float | None) -> bool:
        """Returns whether a service's less specific route has taken the place of a route that has no owner."""
        own, cover = self._exact_state(service, moved), self._exact_state(service, covering)
        if not isinstance(cover, Serving):
            return False
        if isinstance(own, Restarting):
            return own.is_over(held_since, self.options.hold_s, time.monotonic())
        if isinstance(own, Serving) and own.since > cover.since:
            return False  # The route's instance is back, and its claim follows.
        return isinstance(own, Replaced) or cover.since >= self._moved_routes.states[moved].since

    def may_idle(self, client: Client) -> bool:
        """Returns whether a client's connection may stay open without a request in progress."""
        idle_count = len(self.connections) - (len(self.busy_connections) - self.multiplexed_count)
        return not self.is_stopping and idle_count <= self._descriptor_limit(client)

    def _is_over_limit(self, client: Client) -> bool:
        return (
            not client.is_trusted and client.descriptors() > CLIENT_HELD_PER_FREE * self._free_descriptors()
        )

    def _descriptor_limit(self, client: Client) -> int:
        """Returns how many descriptors a service may hold now if it is to serve this client."""
        free = self._free_descriptors()
        return free * (MAX_HELD_PER_FREE if client.descriptors() > free else SERVICE_HELD_PER_FREE)

    def _free_descriptors(self) -> int:
        # A request counts as having a connection to an instance even before it opens one. Otherwise a burst of requests
        # could take all descriptors.
        used_count = len(self.connections) + len(self.busy_connections) + len(idle_connections)
        return self.max_descriptors - used_count if used_count < self.max_descriptors else 0

    def _match(self, request: Request, held_since: float | None = None) -> tuple[Route | None, str]:
        """Returns the request's route, if it has one, and its service, or "" if there is none."""
        if self.only_service or self.routes is None:
            return None, self.only_service
        path = text(request.target).partition("?")[0]
        matched = self.routes.match_route(text(request.authority), path)
        # During its gap, a route's requests must not go to a less specific route that was there all along.
        if self._moved_routes.states and (moved := self._moved_route(request)) is not None:
            owner = self.routes.owner(moved)
            is_replaced = matched is not None and self._is_replaced(moved, matched[0], matched[1], held_since)
            if owner or not is_replaced or self._starting_service(moved):
                return moved, owner
        return matched or (None, "")

    def _service(self, name: str) -> ServiceProxy:
        if name not in self.services:
            self.services[name] = ServiceProxy(
                name, self.options, self._initial, partial(self._is_for_all, name)
            )
        return self.services[name]

    def _is_for_all(self, service: str, route: Route) -> bool:
        return (
            self.routes is not None
            and self.routes.owner(route) == service
            and not self.routes.is_announced(route)
        )
