"""Balances the requests of one service over its ready instances.

What happens to a request:

- No connection to an instance: the next one is tried, whatever the method, because nothing was sent.
- Connection reset before the response began: another instance is tried, at most MAX_RESETS times, if the method is
  idempotent and the body can be sent again.
- Both kinds of retries need budget (retry.py), and no instance is tried twice.
- 503: no instance is ready, or none accepts connections. 502: connection reset or invalid response. 504: timeout. Only
  the log names the instance, because its ID and its errors may contain an internal address.
- If the client disconnects, its request to the instance is cancelled.

balance.py, ejection.py, retry.py and route_options.py decide, and exchange.py transfers the data.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from kvstore.services.routing.builtin.balance import Algorithm, LoadBalancer
from kvstore.services.routing.builtin.ejection import EjectionPolicy
from kvstore.services.routing.builtin.exchange import Exchange, RequestFailed, UpstreamFailed
from kvstore.services.routing.builtin.headers import NO_PROXIES, TrustedProxies
from kvstore.services.routing.builtin.retry import Fault, RetryBudget, may_retry
from kvstore.services.routing.builtin.route_options import RouteOptions
from kvstore.services.routing.builtin.upstreams import Timeouts, Upstream
from kvstore.shared.instance import Instance
from kvstore.shared.routes import RouteTable

MAX_RESETS: Final = 2
GATEWAY_ERRORS: Final = frozenset((502, 503, 504))  # statuses that count as failures of the instance
FAILURES: Final = {
    Fault.CONNECT_FAILED: (503, "does not accept connections"),
    Fault.RESET: (502, "did not send a valid response"),
    Fault.TIMEOUT: (504, "did not respond in time"),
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


class ServiceProxy:
    """Proxies the requests of one service. update() may be called at any time and takes effect before it returns."""

    def __init__(self, service: str, options: Options) -> None:
        self.service = service
        self._retired_upstreams: set[Upstream] = set()  # removed instances with requests in progress
        self.balancer = LoadBalancer(
            lambda instance: Upstream(instance, options.timeouts),
            options.ejection,
            algorithm=options.algorithm,
            zone=options.zone,
        )
        self.retry_budget = RetryBudget(options.retry_budget.share, options.retry_budget.min_per_s)
        self.request_count = 0  # since the start
        self._in_flight_count = 0
        self._route_options: RouteOptions | None = None  # None unless an instance has an option

    def update(self, instances: Sequence[Instance]) -> None:
        removed = self.balancer.set_instances(instances)
        for upstream in self.balancer.candidates():
            upstream.updated()
        for upstream in removed:
            upstream.retire()
        self._retired_upstreams = {
            upstream for upstream in (*self._retired_upstreams, *removed) if upstream.in_flight_count
        }
        was_disputed = self._route_options is not None and self._route_options.is_redirect_disputed
        self._route_options = None
        if any(instance.has_route_options for instance in instances):
            self._route_options = RouteOptions(self.service, instances)
            if self._route_options.is_redirect_disputed and not was_disputed:
                log.warning(
                    "%s is not redirected until all its ready instances name the same host", self.service
                )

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

    async def respond(
        self, exchange: Exchange, max_descriptors: int, routes: RouteTable | None = None
    ) -> None:
        """Responds to one request. The request is rejected if the requests in progress hold more than `max_descriptors`
        file descriptors, at two per request. `routes` is the table that selected this service, if any.
        """
        self.request_count += 1
        options = self._route_options
        if options is not None and (route := options.route(exchange.request, routes)) is not None:
            if url := options.redirect_url(exchange.request, exchange.peer):
                return exchange.redirect(url)
            exchange.route_path = route.path.encode()
        now = time.monotonic()
        self.retry_budget.deposit(now)
        if self.balancer.is_empty(now):
            return exchange.reject(503, f"no instance of {self.service} is ready")
        if 2 * self._in_flight_count > max_descriptors:
            log.warning("503: %s has too many open connections; raise the limit on open files", self.service)
            return exchange.reject(503, f"{self.service} has too many open connections")
        self._in_flight_count += 1
        try:
            await exchange.buffer_body()
            await self._try_instances(exchange)
        except RequestFailed as error:
            exchange.reject(error.status, str(error))
        finally:
            self._in_flight_count -= 1

    async def _try_instances(self, exchange: Exchange) -> None:
        """Tries one instance after another until one answers or no retry is allowed. Raises RequestFailed."""
        tried: list[str] = []
        reset_count = 0
        fault, detail = Fault.CONNECT_FAILED, ""
        while (upstream := self._pick(exchange, tried)) is not None:
            tried.append(upstream.instance.id)
            try:
                return await self._try(exchange, upstream)
            except UpstreamFailed as error:
                detail = f"{upstream.instance.id}: {error.fault}: {error}"
                if error.fault is not Fault.CONNECT_FAILED:  # 503 only if no instance accepted a connection
                    fault = error.fault
                reset_count += error.fault is Fault.RESET
                method, is_replayable = exchange.request.method, exchange.is_replayable
                if (
                    not may_retry(error.fault, method, is_body_replayable=is_replayable)
                    or reset_count > MAX_RESETS
                ):
                    break
                if not self.retry_budget.try_withdraw(time.monotonic()):
                    detail += "; the retry budget is used up"
                    break
        if not tried:
            return exchange.reject(503, f"no instance of {self.service} is ready")
        status, problem = FAILURES[fault]
        log.warning("%d: %s %s (instances tried: %d); %s", status, self.service, problem, len(tried), detail)
        exchange.reject(status, f"{self.service} {problem}")

    def _pick(self, exchange: Exchange, tried: list[str]) -> Upstream | None:
        """Returns the next instance to try. If it starts a sticky session, the exchange gets the cookie."""
        options, now = self._route_options, time.monotonic()
        exchange.cookie_header = b""
        if options is None:
            return self.balancer.pick(now, tried)
        sticky_id = options.sticky_id(exchange.request)
        upstream = self.balancer.usable(sticky_id, now) if sticky_id and sticky_id not in tried else None
        if upstream is None:
            upstream = self.balancer.pick(now, tried)
        if upstream is not None and upstream.instance.id != sticky_id:
            exchange.cookie_header = options.cookie_header(
                upstream.instance.id, exchange.request, exchange.peer
            )
        return upstream

    async def _try(self, exchange: Exchange, upstream: Upstream) -> None:
        """Sends the request to one instance, and records the result. Raises UpstreamFailed and RequestFailed."""
        sent_at = time.monotonic()

        def on_status(status: int) -> None:
            upstream.answers[status // 100] += 1
            if status in GATEWAY_ERRORS:
                self._record_failure(upstream, f"status {status}", is_connected=True)
            else:
                self.balancer.record_success(upstream.instance.id, sent_at, time.monotonic())

        upstream.in_flight_count += 1
        try:
            await exchange.forward(upstream, on_status)
        except UpstreamFailed as error:
            upstream.faults[error.fault] += 1
            is_connected = error.fault is not Fault.CONNECT_FAILED
            self._record_failure(upstream, f"{error.fault}: {error}", is_connected)
            raise
        finally:
            upstream.end_request()

    def _record_failure(self, upstream: Upstream, reason: str, is_connected: bool) -> None:
        instance_id, now = upstream.instance.id, time.monotonic()
        ejection_s = self.balancer.record_failure(instance_id, now, is_connected=is_connected)
        if ejection_s is not None:
            log.warning("%s is ejected for %g s: %s", instance_id, ejection_s, reason)
