"""A process that simulates many announcers. Its argument is a JSON object with the arguments of Announcers.

After a line on stdin, it announces all instances, prints a line, and renews the instances until stdin is closed.
"""

import asyncio
import json
import sys
from typing import Any

import uvloop

from benchmarks.cases.routed.announcers import Announcer, announcer
from benchmarks.harness.raw_client import RawConnection
from kvstore.catalog.instance import Instance

SERVICE = "crowd"
STREAMS_PER_CONNECTION = 100
CONCURRENT_ANNOUNCEMENTS = 32
RENEWAL_TICK_S = 0.05


class Announcers:
    """Announces `count` instances. `number` identifies this process in their names."""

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

    async def start(self) -> None:
        for number in range(-(-self._count // STREAMS_PER_CONNECTION)):
            endpoint = self._endpoints[number % len(self._endpoints)]
            self._connections.append(await RawConnection.connect(endpoint))
        self._renewing = asyncio.ensure_future(self._renew())
        for first in range(0, self._count, CONCURRENT_ANNOUNCEMENTS):
            batch = range(min(CONCURRENT_ANNOUNCEMENTS, self._count - first))
            self._announcers += await asyncio.gather(*(self._announce() for _ in batch))

    async def _announce(self) -> Announcer:
        connection = self._connections[self._name_count % len(self._connections)]
        name = f"{self._number}-{self._name_count}"
        self._name_count += 1
        instance = Instance(service=SERVICE, id=name, address=f"10.{self._number}.0.1:8080")
        instance_announcer = announcer(self._server, connection, instance, self._ttl_s)
        await instance_announcer.announce()
        return instance_announcer

    async def _renew(self) -> None:
        """Renews each instance every third of its TTL, evenly spread over that time."""
        ticks = max(1, round(self._ttl_s / 3 / RENEWAL_TICK_S))
        tick = 0
        while True:
            for instance_announcer in self._announcers[tick::ticks]:
                instance_announcer.keep_alive()
            tick = (tick + 1) % ticks
            await asyncio.sleep(RENEWAL_TICK_S)


async def main(config: dict[str, Any]) -> None:
    del config["role"]
    announcers = Announcers(**config)
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), sys.stdin
    )
    await reader.readline()
    await announcers.start()
    print("{}", flush=True)
    await reader.read()


if __name__ == "__main__":
    uvloop.run(main(json.loads(sys.argv[1])))
