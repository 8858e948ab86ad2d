"""The server side of the console: its static files, the last hour of samples, and the cluster overview."""

import time
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final
lazy import hashlib

from kvstore.member.api.context import Context
from kvstore.member.api.services.cluster import client_origins
from kvstore.member.console.assets import CONTENT_TYPES, FILES, policy
from kvstore.member.console.history import History, Sampler
from kvstore.member.console.overview import Overview
from kvstore.member.http.pages import CONSOLE, TEXT, Page, PageHandler, Query, Route
from kvstore.member.peers.transport import PeerTransport
from kvstore.member.wal.writer import WalWriter
from kvstore.transport.wire.call_metrics import CallMetrics
lazy from kvstore.member.console.route_queries import RouteQueries

if TYPE_CHECKING:
    from kvstore.member.http.app import QueryHandler
    from kvstore.member.http.gateway import Gateway

ROUTE_QUERIES: Final = CONSOLE + "/routes"
NO_GATEWAY: Final = "The console needs the JSON gateway, which --enable-grpc-gateway=false has turned off.\n"


class Console(Overview):
    """Serves the cluster overview, and samples this member's metrics for the overview's charts."""

    def __init__(
        self, context: Context, peers: PeerTransport, log_writer: WalWriter, calls: CallMetrics
    ) -> None:
        history = History()
        super().__init__(context, peers, history)
        self._sampler = Sampler(history, context.machine, calls, log_writer, time.time)

    def tick(self, now: float) -> None:
        self._sampler.tick(now)
        super().tick(now)


def console_routes(context: Context) -> list[Route]:
    """Returns the HTTP routes of the console: /console is the page, and /console/NAME is one of its files.

    Files are read for every request, so they use no memory in the member and edits show up on reload. Browsers cache
    them and revalidate on every use.
    """
    if not context.config.enable_grpc_gateway:

        async def refuse(query: Query) -> Page:
            return Page(NO_GATEWAY, 404)

        return [Route(CONSOLE, refuse)]

    async def index(query: Query, folder: str = "console/") -> Page:
        """Serves the page with relative links, so that it works under a path prefix of a reverse proxy."""
        headers = {
            "Content-Security-Policy": policy(client_origins(context.machine)),
            "Referrer-Policy": "no-referrer",
            "X-Frame-Options": "DENY",
        }
        page = _page(FILES / "index.html", headers)
        return replace(page, body=page.body.replace('="console/', f'="{folder}'))

    files = [
        Route(f"{CONSOLE}/{path.name}", _file(path))
        for path in sorted(FILES.iterdir())
        if path.suffix in CONTENT_TYPES and path.name != "index.html"
    ]
    return [Route(CONSOLE, index), Route(CONSOLE + "/", partial(index, folder="")), *files]


def route_queries(gateway: Gateway) -> QueryHandler:
    """Returns the handler of ROUTE_QUERIES, whose modules an idle member does not need."""
    return RouteQueries(gateway).serve


def _file(path: Path) -> PageHandler:
    async def serve(query: Query) -> Page:
        return _page(path, {})

    return serve


def _page(path: Path, headers: dict[str, str]) -> Page:
    try:
        text = path.read_text()
    except OSError as error:
        return Page(f"{path.name}: {error.strerror}\n", 500, TEXT)

    etag = hashlib.sha256(text.encode()).hexdigest()[:20]
    common_headers = {"ETag": f'W/"{etag}"', "Cache-Control": "no-cache", "X-Content-Type-Options": "nosniff"}
    return Page(
        text, 200, CONTENT_TYPES[path.suffix], {**common_headers, **headers, "Vary": "Accept-Encoding"}
    )
