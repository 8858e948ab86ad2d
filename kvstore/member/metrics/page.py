"""Serves GET /metrics. The output has about 2,000 lines, and the event loop renders a few of them per iteration.

Rendering in a thread would delay requests more, because they would wait for the GIL after each system call. The
rendering code is imported at the first scrape.
"""

import asyncio
import socket
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from kvstore.member.api.host_conditions import read_hosts
from kvstore.member.http.checks import Checks
from kvstore.member.http.pages import Page, PageHandler, Query, Route
from kvstore.member.http.server import HttpServer
from kvstore.shared.scheduler import Job
from kvstore.transport.wire.call_metrics import CallMetrics
from kvstore.transport.wire.server import AddTls, Server, serve
lazy from kvstore.member.metrics import families
lazy from kvstore.member.metrics.instances import InstanceCounts

if TYPE_CHECKING:
    from kvstore.member.api.context import Context
    from kvstore.member.metrics.sources import Sources

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
METRICS = "/metrics"


class MetricsPage:
    """The handler of /metrics. It also counts successful and failed scrapes."""

    def __init__(self, sources: Sources) -> None:
        self._sources = sources
        self._instances: InstanceCounts | None = None
        self._succeeded = 0
        self._failed = 0

    async def __call__(self, query: Query) -> Page:
        loop = asyncio.get_running_loop()
        if self._instances is None:
            self._instances = await loop.run_in_executor(None, _load)
        context = self._sources.context
        instance_records = await context.machine.scheduler.run(self._sources.stored_instances())
        count = partial(self._instances.count, instance_records, dict(context.announced), context.now())
        try:
            text = await self._text(count)
        except Exception:
            self._failed += 1
            raise
        self._succeeded += 1
        return Page(text, content_type=CONTENT_TYPE)

    async def _text(self, count: Callable[[], Counter[tuple[str, str]]]) -> str:
        loop = asyncio.get_running_loop()
        instances = await loop.run_in_executor(None, count)
        process_metrics = await loop.run_in_executor(None, families.process_text)
        scheduler = self._sources.context.machine.scheduler

        def render() -> Job[str]:
            hosts = yield from read_hosts(self._sources.context.machine)
            parts = [process_metrics, *families.host_lines(hosts)]
            lines = families.lines(self._sources.read(), instances, (self._succeeded, self._failed))
            for batch in scheduler.budget.batches(lines):
                parts += batch
                yield
            return "".join(parts)

        return await scheduler.run(render())


def _load() -> InstanceCounts:
    from kvstore.member.metrics import families  # noqa: F401  imported in this thread, because it takes 10 ms or more

    return InstanceCounts()


class MetricsServer:
    """--listen-metrics-urls: separate listeners for /metrics and the probes, without the API.

    aiohttp is imported at the first request, as for the client port."""

    def __init__(self, context: Context, page: PageHandler) -> None:
        self._http = HttpServer(context, None)
        self._http.routes[:] = [Route(METRICS, page), *Checks(context).routes()]
        self._servers: list[Server] = []

    async def serve(self, sock: socket.socket, add_tls: AddTls | None) -> None:
        """Serves on a bound socket. `add_tls` is the function that adds TLS, or None for plain HTTP."""
        call_metrics = CallMetrics(memory=self._http.memory)
        self._servers.append(
            await serve(
                sock, {}, http1_factory=self._http.protocol, add_tls=add_tls, call_metrics=call_metrics
            )
        )

    async def close(self) -> None:
        for server in self._servers:
            await server.close(0)
        await self._http.close()
