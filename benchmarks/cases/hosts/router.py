"""A router's process: follows services with the code of `kvctl route`, and says when it has how many instances.

    python -m benchmarks.cases.hosts.router ENDPOINTS COUNT SERVICE...

prints a line when all services are listed, and another one, with the time in monotonic seconds, once they have COUNT
ready instances together. It ends with its stdin.
"""

from __future__ import annotations

import asyncio
import os
import sys
import time

import uvloop

from kvstore.client import Client, Tls
from kvstore.services.routing.instance_watcher import InstanceWatcher


class Counted:
    """An updater that only counts what a proxy would get."""

    def __init__(self, counts, service, target):
        self._counts = counts
        self._service = service
        self._target = target

    def update(self, instances):
        self._counts[self._service] = sum(each.is_ready for each in instances)
        if sum(self._counts.values()) == self._target:
            print(time.monotonic(), flush=True)


async def main(endpoints, target, services):
    counts = {}
    asyncio.get_running_loop().add_reader(sys.stdin.fileno(), os._exit, 0)  # nothing is ever written to it
    # Members with --auto-tls sign their certificate themselves.
    tls = Tls(insecure_skip_verify=True) if endpoints.startswith("https") else None
    async with Client(endpoints, tls=tls) as client:
        watchers = [InstanceWatcher(client, name, Counted(counts, name, target).update) for name in services]
        async with asyncio.TaskGroup() as group:
            for watcher in watchers:
                group.create_task(watcher.run())
            for watcher in watchers:
                await watcher.listed.wait()
            print("listed", flush=True)


if __name__ == "__main__":
    uvloop.run(main(sys.argv[1], int(sys.argv[2]), sys.argv[3:]))
