"""A process that plays many announcers or many routers.

    python -m benchmarks.cases.routed.crowd_worker '{"role": "announce", "server": "kvstore", "endpoints": […], "count":
    …}'

It reads commands from stdin, and answers each with a line of JSON:

    begin                 announces all instances, or starts all watches
    churn PER_S SECONDS   replaces instances at this rate
    report                returns the age of every event received
"""

from __future__ import annotations

import asyncio
import json
import random
import re
import sys
import time
from typing import Any

import uvloop

from benchmarks.cases.routed.announcers import Announcer, announcer, watch
from benchmarks.harness.raw_client import RawConnection
from kvstore.pb.etcdserverpb_pb2 import WatchResponse
from kvstore.shared.instance import Instance

SERVICE = "crowd"
STREAMS_PER_CONNECTION = 100
CONCURRENT_ANNOUNCEMENTS = 32
RENEWAL_TICK_S = 0.05
_AT = re.compile(rb'"tags":\["at-(\d+)"\]')


class Watchers:
    def __init__(self, endpoints: list[str], count: int) -> None:
        self._endpoints = endpoints
        self._count = count
        self._created = 0
        self._all: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._ages_ms: list[float] = []

    async def execute(self, word: str, *given: str) -> dict[str, Any]:
        if word == "report":
            return {"ages_ms": self._ages_ms}
        for number in range(self._count):
            # Every router has a connection of its own.
            connection = await RawConnection.connect(self._endpoints[number % len(self._endpoints)])
            watch(connection, SERVICE, self._receive)
        await self._all
        return {}

    def _receive(self, message: WatchResponse) -> None:
        now = time.monotonic_ns()
        if message.created:
            self._created += 1
            if self._created == self._count:
                self._all.set_result(None)
        for event in message.events:
            if found := _AT.search(event.kv.value):
                self._ages_ms.append(round((now - int(found[1])) / 1e6, 3))


class Announcers:
    """number: of this process. It is part of the instances' names."""

    def __init__(self, server: str, endpoints: list[str], count: int, number: int, ttl_s: int) -> None:
        self._server = server
        self._endpoints = endpoints
        self._count = count
        self._number = number
        self._ttl_s = ttl_s
        self._connections: list[RawConnection] = []
        self._announcers: list[Announcer] = []
        self._name_count = 0
        self._renewing: asyncio.Task[None] | None = None

    async def execute(self, word: str, *given: str) -> dict[str, Any]:
        if word == "churn":
            return {"replaced": await self._churn(float(given[0]), float(given[1]))}
        for number in range(-(-self._count // STREAMS_PER_CONNECTION)):
            endpoint = self._endpoints[number % len(self._endpoints)]
            self._connections.append(await RawConnection.connect(endpoint))
        self._renewing = asyncio.ensure_future(self._renew())
        for first in range(0, self._count, CONCURRENT_ANNOUNCEMENTS):
            some = range(min(CONCURRENT_ANNOUNCEMENTS, self._count - first))
            self._announcers += await asyncio.gather(*(self._announce() for _ in some))
        return {}

    async def _announce(self, *tags: str) -> Announcer:
        connection = self._connections[self._name_count % len(self._connections)]
        name = f"{self._number}-{self._name_count}"
        self._name_count += 1
        instance = Instance(service=SERVICE, id=name, address=f"10.{self._number}.0.1:8080", tags=tags)
        one = announcer(self._server, connection, instance, self._ttl_s)
        await one.announce()
        return one

    async def _churn(self, per_s: float, for_s: float) -> int:
        loop = asyncio.get_running_loop()
        started, done = loop.time(), 0
        while (due := started + (done + random.random()) / per_s) < started + for_s:
            await asyncio.sleep(max(0.0, due - loop.time()))
            at = random.randrange(self._count)
            await self._announcers[at].withdraw()
            self._announcers[at].close()
            # The new instance takes the place of the old one, because the position decides when it is renewed.
            self._announcers[at] = await self._announce(f"at-{time.monotonic_ns()}")
            done += 1
        return done

    async def _renew(self) -> None:
        """Renews each instance every third of its TTL, evenly spread over that time."""
        turns = max(1, round(self._ttl_s / 3 / RENEWAL_TICK_S))
        turn = 0
        while True:
            for one in self._announcers[turn::turns]:
                one.keep_alive()
            turn = (turn + 1) % turns
            await asyncio.sleep(RENEWAL_TICK_S)


async def main(config: dict[str, Any]) -> None:
    role, server = config.pop("role"), config.pop("server")
    worker = Watchers(**config) if role == "watch" else Announcers(server, **config)
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), sys.stdin
    )
    async for line in reader:
        word, *given = line.decode().split()
        print(json.dumps(await worker.execute(word, *given)), flush=True)


if __name__ == "__main__":
    uvloop.run(main(json.loads(sys.argv[1])))
