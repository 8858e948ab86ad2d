"""The built-in reverse proxy for HTTP/1.1, HTTP/2 and WebSockets.

    client.py ─► BuiltinProxy: selects the service ─► ServiceProxy (service.py): selects an instance

A request that matches no route gets 404. Instances get plain HTTP/1.1, and trailers are dropped.

All services and clients share the process's file descriptors. Each service or client may hold at most a fixed multiple
of the number of free descriptors, so it can use most descriptors, but never all (the dynamic thresholds of Choudhury
and Hahne). The multiples are ordered:

1. A client that holds many descriptors reaches the limit of a service first. The client may be a load balancer, whose
   requests to other services must still succeed.
2. That client then reaches its own limit, whichever services it uses.
3. The other clients have a higher limit for each service, so they can still use the one that the first has saturated.

The idle client connections together count as one more service.
"""

import logging
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Set
from functools import partial
from typing import Final

from kvstore.catalog.routes import Route, RouteTable, request_host
from kvstore.services.proxy.access.paths import has_other_readings, readings
from kvstore.services.proxy.access_log import AccessLog
from kvstore.services.proxy.clients import Client, Clients
from kvstore.services.proxy.connection import Connection
from kvstore.services.proxy.exchange import CLIENT_CLOSED, Exchange
from kvstore.services.proxy.headers import MAX_PASSES, is_secure, pass_count
from kvstore.services.proxy.holding.requests import HeldRequests
from kvstore.services.proxy.holding.resolver import Failure, Forward, Hold, Reject, Resolver
from kvstore.services.proxy.messages import text
from kvstore.services.proxy.pool import idle_connections
from kvstore.services.proxy.responses import ABORTED, PATIENCE_S, Responses
from kvstore.services.proxy.rewriting.added_headers import with_headers
from kvstore.services.proxy.service import Options, ServiceProxy
from kvstore.services.proxy.upstreams import LOOP_DETECTED, Upstream
from kvstore.services.routing.directory import Directory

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
        self.unrouted_count = 0  # requests that matched no route
        self.other_responses = Responses()  # to the requests that belong to no service
        self.connections: set[Connection] = set()  # the connections of all clients
        self.clients = Clients(options.trusted)
        self.max_descriptors = 0  # for connections to clients and instances; set by the listener
        self.out_of_descriptors_at = -math.inf  # when that limit last rejected a connection
        self.busy_connections: set[Connection] = set()  # connections and HTTP/2 streams with a request
        self.multiplexed_count = 0  # the busy streams, except for one of each connection
        self.is_stopping = False  # whether /ready fails, and connections close after each response
        self.options = options
        self.held = HeldRequests()
        self._resolver = Resolver(only_service, options.hold_s, time.monotonic())
        self._intercept_plain = intercept_plain
        self._access_log = access_log
        # Services that are kept only for their requests in progress.
        self._retiring_services: set[str] = set()
        if only_service:
            self._service(only_service)

    def update(self, directory: Directory, changed: Set[str]) -> None:
        for name in changed:
            self._service(name).update(directory.services.get(name, ()), directory.splits.get(name))
        self._resolver.starting_routes = directory.starting_routes
        self.held.release(changed)
        removal_candidates = self._retiring_services | changed
        if directory.routes is not self.routes:
            previous = self.routes or RouteTable()
            changes = [] if self.routes is None else directory.routes.changes_since(previous)
            removal_candidates |= {change.before for change in changes}
            for name in {
                *directory.routes.services_with_other_rules(previous),
                *[one.after for one in changes],
            }:
                if name in self.services:
                    self.services[name].listings.set_stored_rules(directory.routes.stored_rules.get(name, {}))
            self.held.release_all()
            self._resolver.set_routes(directory.routes, time.monotonic())
        self._retiring_services = set()
        for name in removal_candidates - {self.only_service}:
            if (
                name in self.services
                and name not in directory.services
                and not directory.routes.route_count(name)
            ):
                if self.services[name].is_closed:
                    del self.services[name], self._resolver.listings[name]
                else:
                    self._retiring_services.add(name)

    @property
    def routes(self) -> RouteTable | None:
        return self._resolver.routes

    @property
    def is_ready(self) -> bool:
        """Whether a load balancer should send traffic to this proxy."""
        if self.only_service:
            return not self.is_stopping and not self.services[self.only_service].balancer.rotation.is_empty()
        return not self.is_stopping and self.routes is not None

    @property
    def upstreams(self) -> list[Upstream]:
        return [upstream for service in self.services.values() for upstream in service.upstreams]

    def request_counts(self, service: str, streams: bool = False) -> Counter[bytes]:
        """Counts by the key of their instance the websockets and event streams, or else all other requests."""
        counts: Counter[bytes] = Counter()
        for one in self.services[service].upstreams if service in self.services else ():
            stream_count = len(one.websockets) + one.event_stream_count
            counts[one.instance.key] += stream_count if streams else one.in_flight_count - stream_count
        return counts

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
        self.busy_connections.add(request.connection)
        client.request_count += 1
        try:
            if refusal := self._refusal(exchange, client):
                exchange.reject(*refusal)
            else:
                await self._route(exchange, client)
        except Exception as error:
            if isinstance(error, OSError) and request.connection.is_broken():
                request.connection.abort()
            else:
                log.exception("cannot serve a request")
                exchange.fail()
        finally:
            self.busy_connections.discard(request.connection)
            client.request_count -= 1
            self._record(exchange, started_at)
        if exchange.is_own_response:
            self._add_headers(exchange)

    def _add_headers(self, exchange: Exchange) -> None:
        """Adds the headers of the request's site to a response that the proxy has generated."""
        if (service := self.services.get(exchange.service)) is None:
            return
        request, routes = exchange.request, None if self.only_service else self.routes
        entry = None if routes is None else routes.match_route(text(request.authority), exchange.path)
        if headers := service.listings.headers(None if entry is None else entry[0]):
            is_https = is_secure(request, exchange.peer)
            exchange.buffered_response = with_headers(exchange.buffered_response, headers, is_https)

    def reject(self, exchange: Exchange, status: int, reason: str) -> None:
        """Rejects and logs a request that is not passed to handle()."""
        exchange.reject(status, reason)
        self._record(exchange, time.monotonic())

    def _record(self, exchange: Exchange, started_at: float) -> None:
        """Counts and logs a request that has ended. The histogram has the time until its response began."""
        now, status, service = time.monotonic(), exchange.status, self.services.get(exchange.service)
        responses = self.other_responses if service is None else service.responses
        status_class = ABORTED if status == CLIENT_CLOSED else status // 100
        responses.add(status_class, min(now, exchange.streamed_at) - started_at, now)
        # A visitor who has given up waiting for a connection or an instance has got no page either.
        if status >= 500 or exchange.is_broken_off or (status == CLIENT_CLOSED and exchange.cause):
            responses.mark_failed(exchange.cause or f"the application responded with status {status}", now)
        elif status == CLIENT_CLOSED and exchange.has_waited(PATIENCE_S, started_at, now):
            responses.mark_abandoned(now)
        if self._access_log is not None:
            self._access_log.write(exchange, now - started_at, exchange.service)

    def _refusal(self, exchange: Exchange, client: Client) -> tuple[int, str] | None:
        """Returns the status and the text with which a request is rejected whatever its route, or None."""
        is_connect = exchange.request.method == "CONNECT"
        is_looping = pass_count(exchange.request) >= MAX_PASSES
        if not (is_connect or is_looping or self._is_over_limit(client)):
            return None
        self._resolve(exchange, math.inf, None, time.monotonic())  # The logs name the service.
        if is_connect:
            return 501, "CONNECT is not supported"
        if is_looping:
            problem = f"the request is in a loop: it has passed through the proxy {MAX_PASSES} times"
            self.clients.warn(f"508: {problem} (service {exchange.service or 'unknown'}, from {client.name})")
            return LOOP_DETECTED, problem
        self.clients.warn(f"503: {client.name} has too many open connections")
        return 503, "this client has too many open connections"

    async def _route(self, exchange: Exchange, client: Client) -> None:
        """Takes one step of the resolver after another until the request is answered."""
        held_since = math.inf
        previous: Hold | Failure | None = None
        intercept = self._interceptor(exchange)
        while True:
            now = time.monotonic()
            step = self._resolve(exchange, min(held_since, exchange.held_since_max), previous, now)
            if intercept is not None:
                if await intercept(exchange, bool(step.service)):
                    return
                intercept = None
                continue  # The step may be outdated, and a hold would miss the updates during that call.
            match step:
                case Forward():
                    if self._refuses_other_reading(exchange, step):
                        return
                    previous = await self._forward(exchange, client, step)
                case Hold():
                    held_since = min(held_since, now)
                    previous = await self._hold(exchange, client, step)
                case Reject():
                    return self._fail(exchange, step, is_full=False)
            if previous is None:
                return
            if isinstance(previous, Hold):  # The host may have got a route or a certificate meanwhile.
                intercept = self._interceptor(exchange)

    def _resolve(
        self, exchange: Exchange, held_since: float, previous: Hold | Failure | None, now: float
    ) -> Forward | Hold | Reject:
        """Returns a request's next step, and records its service. `held_since` is math.inf before the first hold."""
        host, path = text(exchange.request.authority), text(exchange.request.target).partition("?")[0]
        step = self._resolver.resolve(host, path, min(held_since, now), previous, now)
        exchange.path, exchange.service = path, step.service
        return step

    def _interceptor(self, exchange: Exchange) -> Callable[[Exchange, bool], Awaitable[bool]] | None:
        """Returns `intercept_plain` if that function may answer this request."""
        if self._intercept_plain is None:
            return None
        applies = exchange.peer.scheme == b"http" or exchange.request.target.startswith(b"/.well-known/")
        return self._intercept_plain if applies else None

    def _refuses_other_reading(self, exchange: Exchange, forward: Forward) -> bool:
        """Responds and returns True if the application may read the request's path as that of another route, whose
        access rules the request does not satisfy."""
        if not has_other_readings(exchange.path) or (routes := self.routes) is None or forward.route is None:
            return False
        host = text(exchange.request.authority)
        entries = routes.for_host(request_host(host))
        if len(entries) == 1 or not any(self._service(owner).listings.has_rules for _, owner in entries):
            return False
        for reading in sorted(readings(exchange.path)):
            entry = routes.match_route(host, reading)
            if entry is not None and self._service(entry[1]).refuses(exchange, entry[0]):
                return True
        return False

    def _forward(self, exchange: Exchange, client: Client, forward: Forward) -> Awaitable[Failure | None]:
        """Passes a request to its service. See ServiceProxy.respond()."""
        limit, routes = self._descriptor_limit(client), None if self.only_service else self.routes
        return self._service(forward.service).respond(exchange, forward, limit, routes)

    async def _hold(self, exchange: Exchange, client: Client, hold: Hold) -> Hold | Failure | None:
        """Waits for an update or the end of the hold, and returns the hold. If no more requests can be held, takes the
        step `hold.if_full` instead, and returns None unless that step has failed."""
        now, service = time.monotonic(), hold.successor or hold.service
        if hold.service and not hold.successor:
            self._service(service).count(exchange, now)
        cause = exchange.cause
        exchange.cause = cause or "no instance is ready"
        has_waited = await self.held.wait(
            service, exchange.request, hold.until - now, self._descriptor_limit(client)
        )
        exchange.cause = cause
        if has_waited:
            return hold
        if isinstance(hold.if_full, Forward):
            if self._refuses_other_reading(exchange, hold.if_full):
                return None
            return await self._forward(exchange, client, hold.if_full)
        self._fail(exchange, hold.if_full, is_full=True)
        return None

    def _fail(self, exchange: Exchange, reject: Reject, is_full: bool) -> None:
        if is_full:
            self.clients.warn(f"{reject.status}: {reject.text}, and no more requests can be held")
        elif reject.detail:
            log.warning("%d: %s %s", reject.status, reject.text, reject.detail)
        self.unrouted_count += reject.status == 404
        exchange.reject(reject.status, reject.text)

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

    def _service(self, name: str) -> ServiceProxy:
        if name not in self.services:
            self.services[name] = ServiceProxy(
                name, self.options, self._resolver.initial, partial(self._is_for_all, name)
            )
            listings = self._resolver.listings[name] = self.services[name].listings
            if self.routes is not None:
                listings.set_stored_rules(self.routes.stored_rules.get(name, {}))
        return self.services[name]

    def _is_for_all(self, service: str, route: Route) -> bool:
        return (
            self.routes is not None
            and self.routes.owner(route) == service
            and not self.routes.is_announced(route)
        )
