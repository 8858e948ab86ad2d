"""A process that watches services with the code of `kvctl route`, and reports when it has COUNT instances.

    python -m benchmarks.cases.hosts.router ENDPOINTS COUNT SERVICE...

It prints a line when it has listed all services, and the monotonic time in seconds once they have COUNT ready instances
in total. It exits when its stdin is closed.
"""

from __future__ import annotations

import asyncio
import os
import sys
import time

import uvloop

from kvstore.client import Client, Tls
from kvstore.services.routing.directory import DirectoryWatcher


class InstanceCounter:
    """An updater that only counts what a proxy would get."""

    def __init__(self, target):
        self._counts = {}
        self._target = target

    def update(self, directory, changed):
        for service in changed:
            self._counts[service] = sum(instance.is_ready for instance in directory.services.get(service, ()))
        if sum(self._counts.values()) == self._target:
            print(time.monotonic(), flush=True)


async def main(endpoints, target, services):
    asyncio.get_running_loop().add_reader(sys.stdin.fileno(), os._exit, 0)  # readable only at EOF
    # Members with --auto-tls sign their certificate themselves.
    tls = Tls(insecure_skip_verify=True) if endpoints.startswith("https") else None
    async with Client(endpoints, tls=tls) as client:
        watcher = DirectoryWatcher(client, InstanceCounter(target).update, services)
        async with asyncio.TaskGroup() as group:
            group.create_task(watcher.run())
            await watcher.listed.wait()
            print("listed", flush=True)


if __name__ == "__main__":
    uvloop.run(main(sys.argv[1], int(sys.argv[2]), sys.argv[3:]))
