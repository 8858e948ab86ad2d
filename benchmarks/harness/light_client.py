"""A separate process that sends one small put at a time, to measure how much another client's requests delay it.

    python -m benchmarks.harness.light_client ENDPOINT

It responds to each line on stdin with the longest latency since the previous line, in seconds.
"""

import asyncio
import sys
import time
from asyncio.subprocess import PIPE

import uvloop

from benchmarks.harness.raw_client import CallFailed, RawConnection
from benchmarks.harness.unary import PUT
from kvstore.pb.etcdserverpb_pb2 import PutRequest


async def _main(endpoint):
    loop, report_requested = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(sys.stdin, lambda: report_requested.set() if sys.stdin.readline() else sys.exit())
    connection = await RawConnection.connect(endpoint)
    put = PutRequest(key=b"beside", value=b"v" * 256).SerializeToString()
    longest_s = 0.0
    while True:
        started = time.perf_counter()
        try:
            await connection.ask(PUT, put)
        except CallFailed:  # the request timed out, or the server is down
            await asyncio.sleep(0)
        longest_s = max(longest_s, time.perf_counter() - started)
        if report_requested.is_set():
            report_requested.clear()
            print(longest_s, flush=True)
            longest_s = 0.0


class LightClient:
    """Controls the process. After start(), each `async with` block sets `longest_s` to the longest latency within
    it."""

    def __init__(self, endpoint):
        self._endpoint = endpoint
        self.longest_s = 0.0

    async def start(self):
        command = [sys.executable, "-m", "benchmarks.harness.light_client", self._endpoint]
        self._process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE)

    async def stop(self):
        self._process.kill()
        await self._process.wait()

    async def _ask(self):
        self._process.stdin.write(b"\n")
        return (await self._process.stdout.readline()).decode()

    async def __aenter__(self):
        await self._ask()
        return self

    async def __aexit__(self, kind, error, trace):
        self.longest_s = float(await self._ask())


if __name__ == "__main__":
    uvloop.run(_main(sys.argv[1]))
