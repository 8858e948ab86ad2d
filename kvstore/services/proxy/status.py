"""The built-in proxy's status page, which is served on a separate port.

GET /         JSON: each instance with its state and counts, and the certificate of each routed host
GET /metrics  the same in Prometheus format
GET /ready    200 once the routes are loaded (with --service: while an instance is ready), and 503 during shutdown
"""

import socket
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any

from aiohttp import web
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.exposition import CONTENT_TYPE_LATEST, generate_latest
from prometheus_client.registry import Collector, CollectorRegistry

from kvstore.catalog.instance import join_address
from kvstore.catalog.routes import RouteTable
from kvstore.services.certificates.status import Status
from kvstore.services.proxy.proxy import BuiltinProxy
from kvstore.services.proxy.responses import ABORTED, DURATION_BOUNDS_S, PATIENCE_S
from kvstore.services.proxy.service import ServiceProxy

CertificateStatuses = Callable[[], Mapping[str, Status]]
"""Returns the status of each routed host's certificate."""


def describe(proxy: BuiltinProxy, now: float) -> dict[str, Any]:
    """Returns the content of GET /. `now` is a value of time.monotonic()."""
    common_fields = {"stopping": proxy.is_stopping, "in_flight": len(proxy.busy_connections)}
    if proxy.only_service:
        return _describe_service(proxy.services[proxy.only_service], now) | common_fields
    owners = proxy.routes.owners if proxy.routes else {}
    return common_fields | {
        "unrouted": proxy.unrouted_count,
        "routes": {str(route): service for route, service in owners.items()},
        "services": [_describe_service(proxy.services[name], now) for name in sorted(proxy.services)],
    }


def _describe_service(proxy: ServiceProxy, now: float) -> dict[str, Any]:
    instances = []
    for upstream in proxy.balancer.candidates():
        instance = upstream.instance
        answers = {f"{digit}xx": count for digit, count in enumerate(upstream.answers) if count}
        instances.append(
            {
                "instance": instance.id,
                "address": instance.address,
                "state": instance.state.value,
                "weight": instance.weight,
                "zone": instance.zone,
                "in_flight": upstream.in_flight_count,
                "websockets": len(upstream.websockets),
                "ejected_s": round(proxy.balancer.ejection_left_s(instance.id, now), 3),
                "answers": answers,
                "faults": {fault.value: count for fault, count in upstream.faults.items() if count},
            }
        )
    return {
        "service": proxy.service,
        "requests": proxy.request_count,
        "retries": {"made": proxy.retry_budget.retry_count, "refused": proxy.retry_budget.refused_count},
        "instances": instances,
    }


class CertificateMetrics(Collector):
    """Builds the metrics of the served certificates on each scrape."""

    def __init__(self, statuses: CertificateStatuses) -> None:
        self._statuses = statuses

    def collect(self) -> Iterator[Metric]:
        def family(name: str, text: str, *labels: str) -> GaugeMetricFamily:
            return GaugeMetricFamily(f"kvstore_route_certificate_{name}", text, labels=["host", *labels])

        expiry = family("expiry_timestamp_seconds", "When the host's certificate expires; 0 if it has none.")
        lifetime = family(
            "lifetime_seconds", "The validity period of the host's certificate; 0 if it has none."
        )
        errors = family("error", "1 while the last attempt to obtain a certificate has failed.", "error")
        for host, status in self._statuses().items():
            expiry.add_metric([host], status.not_after_ms / 1000)
            lifetime.add_metric([host], (status.not_after_ms - status.not_before_ms) / 1000)
            if status.error:
                errors.add_metric([host, status.error], 1)
        yield from (expiry, lifetime, errors)


class ProxyMetrics(Collector):
    """Builds the metrics from the proxy's state on each scrape."""

    def __init__(self, proxy: BuiltinProxy) -> None:
        self._proxy = proxy

    def collect(self) -> Iterator[Metric]:
        now = time.monotonic()

        def family(kind: type[Metric], name: str, text: str, *labels: str) -> Any:
            return kind(f"kvstore_route_{name}", text, labels=["service", *labels])  # type: ignore[call-arg]

        counter, gauge = CounterMetricFamily, GaugeMetricFamily
        answers = family(
            counter, "answers", "Responses from the instance, by status class.", "instance", "class"
        )
        faults = family(counter, "faults", "Requests that the instance did not answer.", "instance", "fault")
        in_flight = family(gauge, "in_flight", "Requests in progress.", "instance")
        websockets = family(gauge, "websockets", "Open websockets.", "instance")
        ejected = family(gauge, "ejected", "1 while the instance is ejected.", "instance")
        requests = family(counter, "requests", "Requests from clients.")
        retries = family(counter, "retries", "Requests that were sent to another instance.")
        refused_help = "Retries that were refused because the retry budget was used up."
        retries_refused = family(counter, "retries_refused", refused_help)
        for proxy in self._proxy.services.values():
            for upstream in proxy.balancer.candidates():
                values = [proxy.service, upstream.instance.id]
                for digit, count in enumerate(upstream.answers):
                    if count:
                        answers.add_metric([*values, f"{digit}xx"], count)
                for fault, count in upstream.faults.items():
                    faults.add_metric([*values, fault.value], count)
                in_flight.add_metric(values, upstream.in_flight_count)
                websockets.add_metric(values, len(upstream.websockets))
                ejected.add_metric(values, proxy.balancer.ejection_left_s(upstream.instance.id, now) > 0)
            requests.add_metric([proxy.service], proxy.request_count)
            budget = proxy.retry_budget
            retries.add_metric([proxy.service], budget.retry_count)
            retries_refused.add_metric([proxy.service], budget.refused_count)
        yield from (answers, faults, in_flight, websockets, ejected, requests, retries, retries_refused)
        yield from self._responses()
        if not self._proxy.only_service:
            text = "Requests that matched no route."
            yield CounterMetricFamily("kvstore_route_unrouted", text, value=self._proxy.unrouted_count)

    def _responses(self) -> tuple[Metric, ...]:
        text = "Responses to clients, including the proxy's own, by status class."
        classes = CounterMetricFamily("kvstore_route_responses", text, labels=["service", "class"])
        text = (
            "Requests that got a 5xx status or an incomplete response, whose client gave up while no instance could "
            "take them, or that were abandoned."
        )
        failures = CounterMetricFamily("kvstore_route_failed_requests", text, labels=["service"])
        text = f"Failed requests whose client gave up after {PATIENCE_S} s or more without any response."
        abandoned = CounterMetricFamily("kvstore_route_abandoned_requests", text, labels=["service"])
        text = "Time from the head of a request until its response begins."
        durations = HistogramMetricFamily("kvstore_route_response_duration_seconds", text, labels=["service"])
        by_service = {name: service.responses for name, service in self._proxy.services.items()}
        for name, responses in (by_service | {"": self._proxy.other_responses}).items():
            # Requests wait during a scrape, which many unused services would prolong.
            if not responses.count:
                continue
            for digit, count in enumerate(responses.by_class):
                if count or digit == 5:  # Prometheus needs the 0 to see the first errors as an increase.
                    classes.add_metric([name, "aborted" if digit == ABORTED else f"{digit}xx"], count)
            failures.add_metric([name], responses.failure_count)
            abandoned.add_metric([name], responses.abandoned_count)
            bounds = [*map(str, DURATION_BOUNDS_S), "+Inf"]
            buckets = list(zip(bounds, accumulate(responses.by_duration), strict=True))
            durations.add_metric([name], buckets, responses.total_duration_s)
        return classes, failures, abandoned, durations


@dataclass(slots=True)
class StatusServer:
    """Serves the status page."""

    proxy: BuiltinProxy
    certificates: Callable[[RouteTable], Mapping[str, Status]] | None = None  # None without --listen-https
    address: str = ""  # HOST:PORT, set by start()
    _runner: web.AppRunner | None = None

    async def start(self, sockets: Sequence[socket.socket]) -> None:
        """Starts accepting connections on the listening sockets."""
        registry = CollectorRegistry()
        registry.register(ProxyMetrics(self.proxy))
        if self.certificates is not None:
            registry.register(CertificateMetrics(self._statuses))

        async def show(_: web.Request) -> web.Response:
            page = describe(self.proxy, time.monotonic())
            if self.certificates is not None:
                page["certificates"] = {host: status.to_json() for host, status in self._statuses().items()}
            return web.json_response(page)

        async def metrics(_: web.Request) -> web.Response:
            return web.Response(body=generate_latest(registry), headers={"Content-Type": CONTENT_TYPE_LATEST})

        async def ready(_: web.Request) -> web.Response:
            is_ready = self.proxy.is_ready
            return web.Response(
                status=200 if is_ready else 503, text="ready\n" if is_ready else "not ready\n"
            )

        app = web.Application()
        app.add_routes([web.get("/", show), web.get("/metrics", metrics), web.get("/ready", ready)])
        self._runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
        await self._runner.setup()
        for sock in sockets:
            await web.SockSite(self._runner, sock).start()
        host, port = self._runner.addresses[0][:2]
        self.address = join_address(host, port)

    def _statuses(self) -> Mapping[str, Status]:
        return self.certificates(self.proxy.routes) if self.certificates and self.proxy.routes else {}

    async def stop(self) -> None:
        if self._runner is not None:
            await self._runner.cleanup()
