"""The gRPC proxy's HTTP/1.1 endpoints: health, metrics and the JSON gateway."""

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

from kvstore.client import ClientError, NoUserName, PermissionDenied
from kvstore.member.http.access import AccessControl
from kvstore.member.http.pages import TEXT, Page, Query, json_page
from kvstore.member.http.server import LazyHttp
from kvstore.shared.scheduler import Scheduler
from kvstore.version import ETCD_VERSION
lazy from kvstore.member.http.app import App
lazy from kvstore.member.http.gateway import Gateway

if TYPE_CHECKING:
    from kvstore.relay.relay import Relay


class Metric(NamedTuple):
    """A metric of the gRPC proxy: its name, Prometheus type and help text, and the function that reads its value."""

    name: str
    kind: str
    text: str
    read: Callable[[Relay], float]


METRICS = (
    Metric(
        "kvstore_relay_watchers",
        "gauge",
        "Number of client watches.",
        lambda relay: relay.watches.watcher_count,
    ),
    Metric(
        "kvstore_relay_watch_sources",
        "gauge",
        "Number of upstream watches that clients share.",
        lambda relay: len(relay.pool.live_sources),
    ),
    Metric(
        "kvstore_relay_lease_streams",
        "gauge",
        "Number of client streams that renew leases.",
        lambda relay: relay.renewals.client_count,
    ),
    Metric(
        "kvstore_relay_copied_bytes",
        "gauge",
        "Bytes of keys and values that are cached for serializable reads.",
        lambda relay: sum(cache.bytes for cache in relay.reads.caches),
    ),
    Metric(
        "kvstore_relay_copy_reads_total",
        "counter",
        "Serializable reads that were answered from the cache.",
        lambda relay: relay.reads.hits,
    ),
    Metric(
        "kvstore_relay_lost_seconds",
        "gauge",
        "Seconds since an upstream watch lost its member, or 0 if all are connected.",
        lambda relay: relay.pool.disconnected_s,
    ),
)


class RelayHttp(LazyHttp):
    def __init__(self, relay: Relay) -> None:
        super().__init__()
        self._relay = relay

    def make_app(self) -> App:
        pages = {
            "/health": self._health,
            "/proxy/health": self._health,
            "/metrics": self._metrics,
            "/proxy/metrics": self._metrics,
            "/version": self._version,
        }
        gateway = Gateway(
            self._relay.methods,
            message_bytes_max=self._relay.message_bytes_max,
            scheduler=Scheduler(asyncio.get_running_loop().call_soon),
        )
        return App(pages, AccessControl(origins=(), hosts=("*",)), gateway)

    async def _health(self, query: Query) -> Page:
        """Reports, in etcd's JSON format, whether the cluster serves a linearizable read. If the read fails, the
        `reason` field says how stale the cached data is."""
        try:
            await self._relay.upstream.default.get(b"health")
        except NoUserName, PermissionDenied:
            pass  # The cluster responded, and only requires authentication.
        except ClientError as error:
            disconnected_s = self._relay.pool.disconnected_s
            staleness = (
                f"; watches and serializable reads are {disconnected_s:.0f} s old" if disconnected_s else ""
            )
            return json_page({"health": "false", "reason": f"{error.message}{staleness}"}, 503)
        return json_page({"health": "true", "reason": ""})

    async def _version(self, query: Query) -> Page:
        return json_page({"etcdserver": ETCD_VERSION, "etcdcluster": "not_decided"})

    async def _metrics(self, query: Query) -> Page:
        lines = []
        for name, kind, text, read in METRICS:
            lines += [f"# HELP {name} {text}", f"# TYPE {name} {kind}", f"{name} {read(self._relay)}"]
        return Page("\n".join(lines) + "\n", content_type=TEXT)
