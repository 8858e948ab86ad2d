"""Measures the time from announcing an instance to its first response through the builtin proxy.

The web server runs all the time, and a keep-alive client sends requests continuously. One round: announce, wait for
the first response, withdraw, wait for the first 503. Rounds of the servers alternate.
"""

from __future__ import annotations

import asyncio
import contextlib
import time

import aiohttp
from aiohttp import web

from benchmarks.cases.routed.announcers import Announcer, announcer
from benchmarks.harness.bench import Bench
from benchmarks.harness.raw_client import RawConnection
from benchmarks.reports.figures import Figure, percentile
from kvstore.shared.instance import Instance
from tools.launcher.routing import Environment, http_server

SERVICE = "bench"
ROUNDS = 200
WARM_UP = 5


async def answer(_: web.BaseRequest) -> web.Response:
    return web.Response(text="ok")


class StoreSetup:
    """The announcer, proxy and client of one store."""

    def __init__(self, announcer: Announcer, session: aiohttp.ClientSession, url: str) -> None:
        self._announcer = announcer
        self._session = session
        self._url = url

    async def run(self) -> tuple[float, float, float]:
        """Returns milliseconds (announce to acknowledged, announce to routed, withdraw to no longer routed)."""
        answered = asyncio.ensure_future(self._until(200))
        await asyncio.sleep(0)
        started = time.perf_counter()
        await self._announcer.announce()
        acknowledged = time.perf_counter()
        routed = await answered
        refused = asyncio.ensure_future(self._until(503))
        withdrawn = time.perf_counter()
        await self._announcer.withdraw()
        gone = await refused
        return 1e3 * (acknowledged - started), 1e3 * (routed - started), 1e3 * (gone - withdrawn)

    async def _until(self, status: int) -> float:
        """Sends requests until the status is this one, and returns the time of that answer."""
        while True:
            async with self._session.get(self._url) as response:
                await response.read()
                if response.status == status:
                    return time.perf_counter()


async def measure(bench: Bench) -> list[Figure]:
    rounds = bench.size(ROUNDS, 30)
    setups: dict[str, StoreSetup] = {}
    measured: dict[str, list[tuple[float, float, float]]] = {server: [] for server in bench.clusters}
    async with contextlib.AsyncExitStack() as stack:
        address = await stack.enter_async_context(http_server(answer))
        session = await stack.enter_async_context(aiohttp.ClientSession())
        for server, cluster in bench.clusters.items():
            env = Environment(SERVICE, ",".join(cluster.endpoints), bench.programs)
            connection = await RawConnection.connect(bench.leaders[server].endpoint)
            stack.callback(connection.close)
            one = announcer(server, connection, Instance(SERVICE, "one", address))
            setups[server] = StoreSetup(one, session, await env.builtin())
        for number in range(rounds + WARM_UP):
            for server, setup in setups.items():
                took = await setup.run()
                if number >= WARM_UP:  # connections are opened in the first rounds
                    measured[server].append(took)
    names = (
        "announce (etcd: grant and put) → acknowledged",
        "announce → first response through the proxy",
        "withdraw → no longer routed",
    )
    return [
        Figure(
            "routed",
            f"{name}, {label}",
            "ms",
            {server: [percentile([one[at] for one in rows], share)] for server, rows in measured.items()},
        )
        for at, name in enumerate(names)
        for label, share in (("p50", 0.5), ("p99", 0.99))
    ]
