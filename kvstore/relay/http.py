"""The gRPC proxy's HTTP/1.1 endpoints: health, metrics and the JSON gateway."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from kvstore.client import ClientError, NoUserName, PermissionDenied
from kvstore.member.http.access import AccessControl
from kvstore.member.http.pages import TEXT, Page, Query, json_page
from kvstore.member.http.server import LazyHttp
from kvstore.shared.scheduler import Scheduler
from kvstore.version import ETCD_VERSION

if TYPE_CHECKING:
    from kvstore.member.http.app import App
    from kvstore.relay.relay import Relay


class RelayHttp(LazyHttp):
    def __init__(self, relay: Relay) -> None:
        super().__init__()
        self._relay = relay

    def make_app(self) -> App:
        from kvstore.member.http.app import App
        from kvstore.member.http.gateway import Gateway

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
        except (NoUserName, PermissionDenied):
            pass  # The cluster responded, and only requires authentication.
        except ClientError as error:
            disconnected_s = self._relay.watches.disconnected_s
            old = f"; watches and serializable reads are {disconnected_s:.0f} s old" if disconnected_s else ""
            return json_page({"health": "false", "reason": f"{error.message}{old}"}, 503)
        return json_page({"health": "true", "reason": ""})

    async def _version(self, query: Query) -> Page:
        return json_page({"etcdserver": ETCD_VERSION, "etcdcluster": "not_decided"})

    async def _metrics(self, query: Query) -> Page:
        relay = self._relay
        values = {
            "watchers": ("Number of client watches.", relay.watches.watcher_count),
            "watch_sources": ("Number of upstream watches that clients share.", len(relay.watches.sources)),
            "lease_streams": ("Number of client streams that renew leases.", relay.renewals.client_count),
            "copied_bytes": (
                "Bytes of keys and values that are cached for serializable reads.",
                sum(cache.bytes for cache in relay.reads.caches),
            ),
            "copy_reads": ("Serializable reads that were answered from the cache.", relay.reads.hits),
            "lost_seconds": (
                "Seconds since an upstream watch lost its member, or 0 if all are connected.",
                relay.watches.disconnected_s,
            ),
        }
        lines = []
        for name, (text, value) in values.items():
            kind = "counter" if name == "copy_reads" else "gauge"
            full = f"kvstore_relay_{name}{'_total' if kind == 'counter' else ''}"
            lines += [f"# HELP {full} {text}", f"# TYPE {full} {kind}", f"{full} {value}"]
        return Page("\n".join(lines) + "\n", content_type=TEXT)
