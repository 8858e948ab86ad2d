"""Measures the time from an announcement to the event at a watcher on another member.

The announcer and the watcher are connected to two different followers. After each round the instance is withdrawn.
Rounds of both servers alternate.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from benchmarks.cases.routed.announcers import announcer, watch
from benchmarks.cases.routed.rows import Row, timed
from benchmarks.cases.routed.testbed import Testbed
from benchmarks.harness.bench import Bench
from benchmarks.harness.raw_client import RawConnection
from kvstore.pb.etcdserverpb_pb2 import WatchResponse
from kvstore.shared.instance import Instance

SERVICE = "announcer"
RATIO_LIMIT = 0.6
LIMIT_S = 10.0
WARM_UP = 5
PAUSE_S = 0.01
INSTANCE = Instance(service=SERVICE, id="one", address="127.0.0.1:9")


class Pair:
    """An announcer and a watcher of one server."""

    def __init__(self, server: str, announcing: RawConnection, watching: RawConnection) -> None:
        self._announcer = announcer(server, announcing, INSTANCE)
        self._seen: asyncio.Queue[float] = asyncio.Queue()
        watch(watching, SERVICE, self._receive)
        self.acknowledged_ms: list[float] = []
        self.seen_ms: list[float] = []

    def _receive(self, message: WatchResponse) -> None:
        if message.created or message.events:
            self._seen.put_nowait(time.perf_counter())

    async def created(self) -> None:
        await self._seen.get()

    async def round(self) -> None:
        started = time.perf_counter()
        await self._announcer.announce()
        self.acknowledged_ms.append(1e3 * (time.perf_counter() - started))
        self.seen_ms.append(1e3 * (await self._seen.get() - started))
        await self._announcer.withdraw()
        await self._seen.get()
        await asyncio.sleep(PAUSE_S)  # so that each round starts without load


async def measure(bench: Bench, tick: Callable[[], None], rounds: int) -> list[Row]:
    pairs: dict[str, Pair] = {}
    connections: list[RawConnection] = []
    for server in bench.clusters:
        testbed = Testbed.of(bench, server)
        both = [await RawConnection.connect(each) for each in testbed.followers]
        connections += both
        pairs[server] = Pair(server, *both)
        await pairs[server].created()
    for number in range(rounds + WARM_UP):
        for server in pairs if number % 2 == 0 else reversed(pairs):
            async with asyncio.timeout(LIMIT_S):
                await pairs[server].round()
            tick()
    for connection in connections:
        connection.close()
    group = "announce → event"
    acknowledged = {server: pair.acknowledged_ms[WARM_UP:] for server, pair in pairs.items()}
    seen = {server: pair.seen_ms[WARM_UP:] for server, pair in pairs.items()}
    return [
        timed(group, "announce (etcd: grant, put) → acknowledged", acknowledged, is_detail=True),
        timed(group, "announce (etcd: grant, put) → event on another member", seen, ratio_limit=RATIO_LIMIT),
    ]
