"""Balances the requests of one service over its ready instances.

What happens to a request:

- The access rules (access/) are checked first, and again before each attempt. A standby whose own rules the request
  does not satisfy is skipped.
- Only the candidates of the request's route are tried, and their standbys as a last resort (catalog/candidates.py).
- No connection to an instance: the next one is tried, whatever the method, because nothing was sent.
- Connection reset before the response began: another instance is tried if the method is idempotent and the body can be
  sent again. The request may have been delivered, so it is repeated only once (Exchange.may_repeat).
- If that fails too, but one of the instances was stopped on purpose (planned_stops.py), a GET starts over.
- Both kinds of retries need budget (retry.py), and no instance is tried twice.
- The connect timeout only serves to fail over. The last candidate, which may be an instance that was passed over for
  being slow to accept, has as long to accept as to respond. All attempts and holds of a request share that time.
- A session leaves a ready instance only if one of its own requests fails there.
- If no instance is left, the request is handed back as a Failure. It starts over if it is held (holding/).
- 503: no instance is ready, or none accepts connections. 502: connection reset or invalid response. 504: timeout. Only
  the log names the instance, because its ID and its errors may contain an internal address.
- If the client disconnects, its request to the instance is cancelled.

balance.py, ejection.py, retry.py and route_options.py decide, and exchange.py transfers the data.
"""

import asyncio
import logging
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from kvstore.catalog.candidates import listed_path
from kvstore.catalog.instance import Instance
from kvstore.catalog.routes import Route, RouteTable
from kvstore.catalog.shares import TrafficSplit
from kvstore.services.proxy.access.rules import admits, is_local_route, mark_private, refuse
from kvstore.services.proxy.balance import Algorithm, LoadBalancer, Rotation
from kvstore.services.proxy.ejection import EjectionPolicy
from kvstore.services.proxy.exchange import Exchange, RequestFailed, UpstreamFailed
from kvstore.services.proxy.headers import NO_PROXIES, TrustedProxies
from kvstore.services.proxy.holding.listed import RouteState
from kvstore.services.proxy.holding.resolver import Failure, Forward, Reject
from kvstore.services.proxy.listings import Listings
from kvstore.services.proxy.own_ports import OwnPorts
from kvstore.services.proxy.planned_stops import PlannedStops, run_of
from kvstore.services.proxy.responses import Responses
from kvstore.services.proxy.retry import (
    Attempt,
    Fault,
    RetryBudget,
    Step,
    final_fault,
    next_step,
    passed_over,
)
from kvstore.services.proxy.route_options import slash_location
from kvstore.services.proxy.upstreams import LOOP_DETECTED, Timeouts, Upstream

SESSION_CONNECT_S: Final = 3.5
"""The seconds for which a session waits for its instance to accept. TCP repeats a dropped SYN after 1 s and 3 s."""
STOP_REPORT_S: Final = 1.0
"""The most seconds for which a 502 waits to learn why a container has exited. The report of a planned stop passes
through the engine, the announcer and the store, so it arrives after the connection has broken."""
GATEWAY_ERRORS: Final = frozenset((502, 503, 504))  # statuses that count as failures of the instance
FAILURES: Final = {
    Fault.CONNECT_FAILED: (503, "does not accept connections"),
    Fault.RESET: (502, "did not send a valid response"),
    Fault.TIMEOUT: (504, "did not respond in time"),
}
CAUSES: Final = {
    Fault.CONNECT_FAILED: "cannot connect to {}",
    Fault.RESET: "{} did not send a valid response",
    Fault.TIMEOUT: "{} did not respond in time",
}

log = logging.getLogger(__name__)


@dataclass(slots=True)
class Options:
    algorithm: Algorithm = Algorithm.ROUND_ROBIN
    zone: str = ""  # preferred zone; "": none
    timeouts: Timeouts = field(default_factory=Timeouts)
    ejection: EjectionPolicy = field(default_factory=EjectionPolicy)
    retry_budget: RetryBudget = field(default_factory=RetryBudget)  # each service gets its own copy
    trusted: TrustedProxies = NO_PROXIES
    balancers: TrustedProxies = NO_PROXIES  # the peers that must send a PROXY protocol header
    hold_s: float = 0.0  # how long requests are held after a route has lost its last usable instance
    own_ports: OwnPorts = field(default_factory=OwnPorts)  # filled in by the listener
    planned_stops: PlannedStops = field(default_factory=PlannedStops)  # filled in by the directory's watcher


class _Tries:
    """What one request has tried so far."""

    def __init__(self, session_id: str, update_count: int) -> None:
        self.session_id = session_id
        self.update_count = update_count  # of the service, before the first attempt
        self.tried: list[str] = []  # the IDs of the instances that the next attempt avoids
        self.attempts: list[Attempt] = []
        self.reset_upstreams: list[Upstream] = []
        self.step = Step.GIVE_UP  # after the last attempt
        self.detail = ""  # why that attempt has failed
        self.are_all_down = False


class ServiceProxy:
    """Proxies the requests of one service. update() may be called at any time and takes effect before it returns."""

    def __init__(
        self,
        service: str,
        options: Options,
        initial: RouteState,
        is_for_all: Callable[[Route], bool] = lambda route: True,
    ) -> None:
        """`is_for_all` returns whether a route leads to all instances of this service, whatever they list."""
        self.service = service
        self._refusing_since: float | None = None  # set while no ready instance accepts a connection
        self._update_count = 0
        self._updated = asyncio.Event()  # set and cleared by each update
        self._planned_stops = options.planned_stops
        self._trusted = options.trusted
        self._timeout_s = options.timeouts.read_s
        self._hold_s = options.hold_s
        self._holds_requests = options.hold_s > 0
        self._retired_upstreams: set[Upstream] = set()  # removed instances with requests in progress
        self.balancer = LoadBalancer(
            lambda instance: Upstream(instance, options.timeouts, options.own_ports),
            options.ejection,
            algorithm=options.algorithm,
            zone=options.zone,
        )
        self.listings = Listings(service, self.balancer, is_for_all, options.hold_s, initial)
        self.retry_budget = RetryBudget(options.retry_budget.share, options.retry_budget.min_per_s)
        self.request_count = 0  # since the start
        self.responses = Responses()
        self._in_flight_count = 0

    def update(self, instances: Sequence[Instance], split: TrafficSplit | None = None) -> None:
        now = time.monotonic()
        removed = self.listings.update(instances, split, now)
        self._refusing_since = None
        self._update_count += 1
        self._updated.set()
        self._updated.clear()
        for upstream in self.balancer.changed:
            upstream.updated()
        for upstream in removed:
            upstream.retire()
        self._retired_upstreams = {
            upstream for upstream in (*self._retired_upstreams, *removed) if upstream.in_flight_count
        }

    @property
    def upstreams(self) -> list[Upstream]:
        """The upstreams of current instances, and of removed instances that still have requests in progress."""
        return [*self.balancer.candidates(), *self._retired_upstreams]

    @property
    def is_closed(self) -> bool:
        """Whether the service has no instance, no request in progress and no open connection."""
        return not self.balancer.candidates() and not any(
            upstream.in_flight_count for upstream in self._retired_upstreams
        )

    def count(self, exchange: Exchange, now: float) -> None:
        """Counts a request once, however often it is resolved to this service."""
        if exchange.counted_service != self.service:
            exchange.counted_service = self.service
            self.request_count += 1
            self.retry_budget.deposit(now)

    async def respond(
        self, exchange: Exchange, forward: Forward, max_descriptors: int, routes: RouteTable | None
    ) -> Failure | None:
        """Responds to one request. The request is rejected if the requests in progress hold more than `max_descriptors`
        file descriptors, at two per request. `routes` is the table that selected this service, if any.

        Returns a Failure instead of responding if no instance has taken the request, and it can be sent again.
        """
        self.count(exchange, time.monotonic())
        route = forward.route
        if self._has_lost_route(forward):
            return Failure(forward)
        options = self.listings.audience(route).options
        if (self.listings.has_rules or is_local_route(route)) and self.refuses(exchange, route):
            return None
        if options is not None and (matched := options.route(exchange.request, routes)) is not None:
            if url := options.redirect_url(exchange.request, exchange.peer):
                exchange.redirect(url)
                return None
            if options.is_redirect_disputed:
                self.listings.warn_of_dispute()
            exchange.route_path = matched.path.encode()
        if options is not None and options.may_compress:
            exchange.negotiate_coding()  # also for the instances that do not compress, which share the ETags
        if self.balancer.rotation.is_empty():
            return Failure(forward)
        if 2 * self._in_flight_count > max_descriptors:
            log.warning("503: %s has too many open connections; raise the limit on open files", self.service)
            exchange.reject(503, f"{self.service} has too many open connections")
            return None
        self._in_flight_count += 1
        try:
            await exchange.buffer_body()
            return await self._try_instances(exchange, forward)
        except RequestFailed as error:
            exchange.reject(error.status, str(error))
            return None
        finally:
            self._in_flight_count -= 1

    def refuses(self, exchange: Exchange, route: Route | None) -> bool:
        """Responds and returns True unless the request satisfies the access rules that the route has now."""
        rules = self.listings.gate(route).rules
        return (rules is not None or is_local_route(route)) and refuse(exchange, route, rules, self._trusted)

    def _skip_standbys(self, exchange: Exchange, route: Route | None, tried: list[str]) -> None:
        """Adds the standbys whose own rules the request does not satisfy to `tried`."""
        for instance_id, rules in self.listings.gate(route).standbys.items():
            if instance_id not in tried and not admits(exchange, rules, self._trusted):
                tried.append(instance_id)

    def _has_lost_route(self, forward: Forward) -> bool:
        """Returns whether the route has begun a restart that the decision to forward did not know."""
        restart = self.listings.restart(forward.route)
        return restart is not None and restart is not forward.outlasted

    def _rotation(self, route: Route | None) -> Rotation[Upstream]:
        """Returns the rotation of a route's candidates, which may change between the attempts of one request."""
        return self.listings.audience(route).rotation

    async def _try_instances(self, exchange: Exchange, forward: Forward) -> Failure | None:
        """Tries one instance after another until one answers or no retry is allowed. Raises RequestFailed."""
        route = forward.route
        tries = _Tries(self._session_id(exchange, route), self._update_count)
        while not self.listings.has_rules or self._still_admits(exchange, route, tries.tried):
            upstream = self._pick(exchange, route, tries.tried, tries.session_id)
            if upstream is not None:
                if self._has_lost_route(forward):
                    return Failure(forward)
                try:
                    if self._adapt_or_redirect(exchange, route, upstream):
                        tries.tried.append(upstream.instance.id)
                        is_session = upstream.instance.id == tries.session_id
                        await self._try(exchange, route, upstream, tries.tried, is_session)
                    break
                except UpstreamFailed as error:
                    if self._may_retry_after(error, exchange, route, upstream, tries):
                        continue
            if not (tries.attempts and await self._may_start_over(exchange, route, tries)):
                return self._give_up(exchange, forward, tries)
            tries = _Tries(self._session_id(exchange, route), self._update_count)
        return None

    def _still_admits(self, exchange: Exchange, route: Route | None, tried: list[str]) -> bool:
        """Applies the access rules, which may have changed since respond() admitted the request. Responds and returns
        False if they refuse it."""
        if self.refuses(exchange, route):
            return False
        self._skip_standbys(exchange, route, tried)
        return True

    def _adapt_or_redirect(self, exchange: Exchange, route: Route | None, upstream: Upstream) -> bool:
        """Prepares the request for an instance. Returns False if it has redirected the client instead."""
        if (access := upstream.instance.access) is not None:
            mark_private(exchange, access.passwords, len(access.no_password) > 0)
        if upstream.instance.strip_prefix and (location := self._strip(exchange, route, upstream)):
            exchange.respond(307, b"", b"Location: %b\r\n" % location)
            return False
        return True

    def _may_retry_after(
        self,
        error: UpstreamFailed,
        exchange: Exchange,
        route: Route | None,
        upstream: Upstream,
        tries: _Tries,
    ) -> bool:
        """Records a failed attempt, and returns whether another one follows."""
        instance_id, fault = upstream.instance.id, error.fault
        tries.detail = f"{instance_id}: {fault}: {error}"
        if fault is Fault.RESET:
            tries.reset_upstreams.append(upstream)
        is_slow = fault is Fault.CONNECT_FAILED and isinstance(error.__cause__, TimeoutError)
        has_other = self._rotation(route).has_other(tries.tried)
        tries.attempts.append(
            Attempt(instance_id, fault, is_slow, instance_id == tries.session_id, has_other)
        )
        tries.step = self._take_step(exchange, route, tries.attempts, tries.tried)
        return tries.step not in (Step.HAND_BACK, Step.OUT_OF_BUDGET, Step.GIVE_UP)

    async def _may_start_over(self, exchange: Exchange, route: Route | None, tries: _Tries) -> bool:
        """Sets `tries.are_all_down` after the last attempt, and returns whether a planned stop has caused the failure,
        so that the request may try all instances again."""
        are_all_down, is_running = tries.step is Step.HAND_BACK, False
        if tries.step is Step.OUT_OF_BUDGET:
            are_all_down = self._holds_requests and (
                tries.update_count != self._update_count or self._rotation(route).all_refuse(time.monotonic())
            )
        for upstream in tries.reset_upstreams:
            # An instance that is still running has failed this very request, and must not get it again.
            if are_all_down and upstream.is_listed_as_ready():
                is_running = await upstream.accepts_connections()
                are_all_down = not is_running
        tries.are_all_down = are_all_down
        if are_all_down or final_fault(tries.attempts) is Fault.TIMEOUT:
            return False
        return await self._forgive_planned_stops(exchange, is_running)

    def _give_up(self, exchange: Exchange, forward: Forward, tries: _Tries) -> Failure | None:
        """Rejects the request, or returns the failure if no instance is up, so that the request may be held."""
        if not tries.attempts:
            return Failure(forward)
        status, problem = FAILURES[final_fault(tries.attempts)]
        tried_count = len({attempt.instance_id for attempt in tries.attempts})
        text, detail = f"{self.service} {problem}", f"(instances tried: {tried_count}); {tries.detail}"
        if tries.step is Step.OUT_OF_BUDGET:
            detail += "; the retry budget is used up"
        if not tries.are_all_down:
            log.warning("%d: %s %s", status, text, detail)
            exchange.reject(status, text)
            return None
        refusal, now = Reject(self.service, status, text, detail), time.monotonic()
        # A successor may already be ready, even with a tried ID.
        if tries.update_count != self._update_count:
            return Failure(forward, refusal, now, retry_s=0.0)
        self._refusing_since = self._refusing_since or now
        return Failure(forward, refusal, self._refusing_since)

    def _take_step(
        self, exchange: Exchange, route: Route | None, attempts: list[Attempt], tried: list[str]
    ) -> Step:
        """Decides the step after the last attempt, and applies it to the budget and to `tried`."""
        now, slow_id = time.monotonic(), passed_over(attempts)
        step = next_step(
            attempts[-1],
            may_repeat=exchange.may_repeat(attempts[-1].fault),
            can_return=slow_id in tried and self._rotation(route).usable(slow_id, now) is not None,
            can_hold=self._holds_requests,
            has_budget=self.retry_budget.has_retry(now),
        )
        if step is Step.RETURN_TO_SLOW:
            tried.remove(slow_id)
        elif step in (Step.RETRY, Step.OUT_OF_BUDGET):
            self.retry_budget.try_withdraw(now)  # also counts a refusal
        return step

    async def _forgive_planned_stops(self, exchange: Exchange, is_running: bool) -> bool:
        """Forgets a GET's delivery to a container that was stopped on purpose, and returns whether there was one.
        The report of a container that has exited is awaited, unless the last instance is known to be running. That
        report precedes the instance's removal."""
        if exchange.request.method not in ("GET", "HEAD") or not exchange.is_replayable:
            return False
        if exchange.forgive(self._planned_stops):
            return True
        deadline, exited = time.monotonic() + STOP_REPORT_S, set()
        containers = {run_of(one) for one in exchange.deliveries if one.name and not is_running}
        for upstream in list(self.balancer.candidates()) if containers else []:
            run = run_of(upstream.instance)
            if run in containers and not await upstream.is_listening():
                exited.add(run)
        while not exchange.forgive(self._planned_stops):
            listed = {run_of(upstream.instance) for upstream in self.balancer.candidates()}
            if exited.isdisjoint(listed) or not await self._await_update(deadline):
                return False
        return True

    async def _await_update(self, deadline: float) -> bool:
        """Waits for the next update. Returns False if the deadline, a time.monotonic(), passes first."""
        try:
            async with asyncio.timeout(deadline - time.monotonic()):
                await self._updated.wait()
        except TimeoutError:
            return False
        return True

    def _strip(self, exchange: Exchange, route: Route | None, upstream: Upstream) -> bytes:
        """Sets the prefix that is stripped for an instance. Returns where to redirect the client instead, or b""."""
        if route is not None:
            is_covered = self.listings.audience(route).is_covered
            path = listed_path(upstream.instance, route) if is_covered else route.path
            exchange.route_path = path.encode()
        return slash_location(exchange.request, exchange.route_path)

    def _session_id(self, exchange: Exchange, route: Route | None) -> str:
        """Returns the ID of the instance that holds the client's sticky session or logged-in connection, or ""."""
        options, client = self.listings.audience(route).options, exchange.request.connection
        sticky_id = "" if options is None else options.sticky_id(exchange.request)
        return sticky_id or ("" if client.private_connection is None else client.private_instance_id)

    def _pick(
        self, exchange: Exchange, route: Route | None, tried: list[str], session_id: str
    ) -> Upstream | None:
        """Returns the next instance to try. If it starts a sticky session, the exchange gets the cookie."""
        audience, now = self.listings.audience(route), time.monotonic()
        options, rotation = audience.options, audience.rotation
        exchange.cookie_header = b""
        if session_id and session_id not in tried and (own := rotation.usable(session_id, now)) is not None:
            return own
        upstream = rotation.pick(now, tried)
        if upstream is not None and options is not None:
            exchange.cookie_header = options.cookie_header(
                upstream.instance.id, exchange.request, exchange.peer
            )
        return upstream

    async def _try(
        self, exchange: Exchange, route: Route | None, upstream: Upstream, tried: list[str], is_session: bool
    ) -> None:
        """Sends the request to one instance, and records the result. Raises UpstreamFailed and RequestFailed."""
        sent_at, instance = time.monotonic(), upstream.instance

        def on_status(status: int) -> None:
            upstream.answers[status // 100] += 1
            upstream.is_looping, upstream.next_trial_at = status == LOOP_DETECTED, 0.0
            self._refusing_since, exchange.cause = None, ""
            if status in GATEWAY_ERRORS:
                self._record_failure(upstream, f"status {status}", is_connected=True)
            else:
                self.balancer.record_success(upstream.instance.id, sent_at, time.monotonic())

        def may_wait(waited_s: float) -> bool:
            now = time.monotonic()
            upstream.report_slow_connection(waited_s)
            exchange.cause = f"cannot connect to {upstream.place}"
            if exchange.connect_deadline == math.inf:
                timeout_s = instance.response_timeout_ms / 1000 or self._timeout_s
                exchange.connect_deadline = now - waited_s + timeout_s
                exchange.held_since_max = max(exchange.connect_deadline - self._hold_s, now - waited_s)
            # A successor with the same ID and address may list other routes.
            if (
                now >= exchange.connect_deadline
                or not upstream.is_listed_as_ready()
                or not self._rotation(route).includes(instance.id)
            ):
                return False
            can_fail_over = self._rotation(route).has_other(tried) and (
                is_session or self.retry_budget.has_retry(now)
            )
            return not can_fail_over or (is_session and waited_s < SESSION_CONNECT_S)

        upstream.in_flight_count += 1
        try:
            await exchange.forward(upstream, on_status, may_wait)
        except UpstreamFailed as error:
            upstream.faults[error.fault] += 1
            exchange.cause = CAUSES[error.fault].format(upstream.place)
            is_connected = error.fault is not Fault.CONNECT_FAILED and not upstream.is_vacant()
            # A late failure must not eject a successor with the same ID.
            if upstream.is_listed_as_ready() and upstream.instance.since_ms == instance.since_ms:
                self._record_failure(upstream, f"{error.fault}: {error}", is_connected)
                if error.fault is Fault.RESET:
                    upstream.probe_forwarder()
                elif error.fault is Fault.CONNECT_FAILED:
                    upstream.set_unreachable()
                    if isinstance(error.__cause__, TimeoutError):
                        upstream.next_trial_at = upstream.next_trial_at or time.monotonic()
            raise
        finally:
            upstream.end_request()

    def _record_failure(self, upstream: Upstream, reason: str, is_connected: bool) -> None:
        instance_id, now = upstream.instance.id, time.monotonic()
        ejection_s = self.balancer.record_failure(instance_id, now, is_connected=is_connected)
        if ejection_s is not None:
            log.warning("%s is ejected for %g s: %s", instance_id, ejection_s, reason)
