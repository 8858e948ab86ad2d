"""Measures the time until the last of many watchers has received an event."""

import asyncio
import time
from collections import defaultdict

from benchmarks.harness.load import LoadFailed
from benchmarks.harness.raw_client import RawConnection
from benchmarks.harness.unary import PUT, RANGE
from benchmarks.reports.figures import Figure, percentile
from kvstore.pb import etcdserverpb_pb2 as pb

WATCH = "/etcdserverpb.Watch/Watch"
WATCHERS = 1_000
STREAMS_PER_CONNECTION = 100
LIMIT_S = 60.0


async def fan_out(bench, group):
    """Returns the p99 latency. Each watcher has its own stream, and the streams are distributed over the members."""
    p99_ms = defaultdict(list)
    for server in bench.alternate():
        latencies_s = await time_fan_out(
            bench.clusters[server], bench.leaders[server].endpoint, WATCHERS, bench.size(300, 15)
        )
        p99_ms[server].append(1e3 * percentile(latencies_s, 0.99))
    return Figure(group, f"p99 latency of a put to {WATCHERS:,} watchers", "ms", dict(p99_ms), at_least=0.6)


class Watchers:
    """Watchers of one key, whose messages are counted together."""

    def __init__(self, cluster, watchers):
        self._endpoints = cluster.endpoints
        self._watchers = watchers
        self._connections = []
        self._message_count = 0
        self._all_received = asyncio.get_running_loop().create_future()

    def _on_message(self, _):
        self._message_count += 1
        if self._message_count == self._watchers and not self._all_received.done():
            self._all_received.set_result(time.perf_counter())

    def _on_end(self, status):
        if not self._all_received.done():
            self._all_received.set_exception(LoadFailed(f"a watch ended: {status}"))

    def reset(self):
        """Begins to count messages again from 0."""
        self._message_count = 0
        self._all_received = asyncio.get_running_loop().create_future()

    async def wait_for_all(self):
        """Returns the time at which every watcher had received a message since reset()."""
        async with asyncio.timeout(LIMIT_S):
            return await self._all_received

    async def connect(self, key):
        request = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=key)).SerializeToString()
        self.reset()
        for number in range(self._watchers):
            if number % STREAMS_PER_CONNECTION == 0:
                index = len(self._connections) % len(self._endpoints)
                self._connections.append(await RawConnection.connect(self._endpoints[index]))
            self._connections[-1].open(WATCH, self._on_message, self._on_end, request)
        await self.wait_for_all()  # every watch is created

    def close(self):
        self._all_received = asyncio.get_running_loop().create_future()
        self._all_received.set_result(0.0)
        for connection in self._connections:
            connection.close()


async def time_fan_out(cluster, endpoint, watchers, rounds):
    group = Watchers(cluster, watchers)
    writer = await RawConnection.connect(endpoint)
    put = pb.PutRequest(key=b"fan-out", value=b"v" * 256).SerializeToString()
    latencies_s = []
    try:
        await group.connect(b"fan-out")
        for _ in range(rounds):
            group.reset()
            started = time.perf_counter()
            await writer.ask(PUT, put)
            latencies_s.append(await group.wait_for_all() - started)
            await asyncio.sleep(0.005)
    finally:
        group.close()
        writer.close()
    return latencies_s


class EventCounter:
    """Counts the events of one watch, and keeps the times of the first and of the last one."""

    def __init__(self, count):
        loop = asyncio.get_running_loop()
        self._left = count
        self.created = loop.create_future()
        self.first = loop.create_future()
        self.complete = loop.create_future()

    def on_message(self, message):
        response = pb.WatchResponse.FromString(message)
        if response.created:
            self.created.set_result(None)
        if not response.events:
            return
        if not self.first.done():
            self.first.set_result(time.perf_counter())
        self._left -= len(response.events)
        if self._left <= 0 and not self.complete.done():
            self.complete.set_result(time.perf_counter())


async def newest_revision(endpoint):
    connection = await RawConnection.connect(endpoint)
    reply = await connection.ask(RANGE, pb.RangeRequest(key=b"\0").SerializeToString())
    connection.close()
    return pb.RangeResponse.FromString(reply).header.revision
