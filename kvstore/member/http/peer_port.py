"""Serves the plain HTTP pages that etcd has on its peer URLs, for scripts and probes that know only these URLs."""

import json
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from kvstore.member.http.pages import JSON, Page, Query, Route
from kvstore.member.http.server import HttpServer
lazy from kvstore.etcd_db.schema import encode_member
lazy from kvstore.member.api.services.cluster import listed_members

if TYPE_CHECKING:
    from kvstore.member.api.context import Context


def open_peer_pages(context: Context) -> HttpServer:
    """Creates the server. aiohttp is imported at the first request, as for the client port."""
    http = HttpServer(context, None)
    pages = PeerPages(context)
    http.routes[:] = [
        *(route for route in http.routes if route.path == "/version"),
        Route("/members", pages.members),
        Route("/raft/probing", pages.probing),
        Route("/downgrade/enabled", pages.downgrade_enabled),
        *(Route(path, pages.leases) for path in ("/leases", "/leases/internal")),
    ]
    return http


class PeerPages:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._headers = {"X-Etcd-Cluster-ID": f"{context.cluster_id:x}"}

    async def members(self, query: Query) -> Page:
        members = b",".join(map(encode_member, listed_members(self._context.machine)))
        return Page(f"[{members.decode()}]\n", content_type=JSON, headers=self._headers)

    async def probing(self, query: Query) -> Page:
        """Returns this member's time. etcd's members compare their clocks with it."""
        now = datetime.now(UTC).isoformat().replace("+00:00", "Z")
        return Page(json.dumps({"OK": True, "Now": now}, separators=(",", ":")) + "\n")

    async def downgrade_enabled(self, query: Query) -> Page:
        """Always false: downgrades are not supported."""
        return Page("false", content_type="text/plain", headers=self._headers)

    async def leases(self, query: Query) -> Page:
        """Responds with 405. etcd's followers forward lease renewals to their leader. During a migration, they may
        still send renewals to this address after this member has replaced the etcd leader. A follower would take a 404
        to mean that the lease has expired."""
        return Page("Method Not Allowed\n", 405)
