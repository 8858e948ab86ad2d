"""Measures watches: the time until the last of many watchers has an event, the event rate, and the time to catch up
from an old revision."""

import asyncio
import time

from benchmarks.harness.load import LoadFailed
from benchmarks.harness.raw_client import RawConnection
from benchmarks.harness.unary import PUT, RANGE, fill, pipeline
from benchmarks.reports.figures import Figure, percentile
from kvstore.pb import etcdserverpb_pb2 as pb

WATCH = "/etcdserverpb.Watch/Watch"
ROUNDS = {1: 500, 100: 500, 1_000: 300, 10_000: 30}
"""Puts in each turn, by the number of watchers. There must be enough for a p99."""
STREAMS_OF_A_CONNECTION = 100
LIMIT_S = 60.0


async def measure(bench):
    figures = []
    for watchers in bench.size([*ROUNDS], [1, 100, 1_000]):
        figures += await fan_out(bench, watchers)
    figures.append(await events_per_s(bench))
    return figures


async def fan_out(bench, watchers):
    """Every watcher has a stream of its own, as a proxy has. The streams are distributed over the members."""
    p50 = {server: [] for server in bench.clusters}
    p99 = {server: [] for server in bench.clusters}
    rounds = bench.size(ROUNDS[watchers], 15)
    for server in bench.alternate():
        took = await time_fan_out(bench.clusters[server], bench.leaders[server].endpoint, watchers, rounds)
        p50[server].append(1e3 * percentile(took, 0.5))
        p99[server].append(1e3 * percentile(took, 0.99))
    name = f"1 put → {watchers:,} watchers, the last one"
    wanted = (0.6, 0.3) if watchers == 1_000 else (None, None)
    return [
        Figure("watch fan-out", f"{name}, p50", "ms", p50, float(watchers)),
        Figure("watch fan-out, p99", f"{name}, p99", "ms", p99, float(watchers), *wanted),
    ]


class Watchers:
    """Watchers of one key. They are only counted together."""

    def __init__(self, cluster, watchers):
        self._endpoints = cluster.endpoints
        self._watchers = watchers
        self._connections = []
        self._heard = 0
        self._all = asyncio.get_running_loop().create_future()

    def _on_message(self, _):
        self._heard += 1
        if self._heard == self._watchers and not self._all.done():
            self._all.set_result(time.perf_counter())

    def _on_end(self, status):
        if not self._all.done():
            self._all.set_exception(LoadFailed(f"a watch ended: {status}"))

    def reset(self):
        """Begins to count messages again from 0."""
        self._heard = 0
        self._all = asyncio.get_running_loop().create_future()

    async def wait_for_all(self):
        """Returns the time at which every watcher had received a message since reset()."""
        async with asyncio.timeout(LIMIT_S):
            return await self._all

    async def connect(self, key):
        request = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=key)).SerializeToString()
        self.reset()
        for number in range(self._watchers):
            if number % STREAMS_OF_A_CONNECTION == 0:
                at = len(self._connections) % len(self._endpoints)
                self._connections.append(await RawConnection.connect(self._endpoints[at]))
            self._connections[-1].open(WATCH, self._on_message, self._on_end, request)
        await self.wait_for_all()  # every watch is created

    def close(self):
        self._all = asyncio.get_running_loop().create_future()
        self._all.set_result(0.0)
        for connection in self._connections:
            connection.close()


async def time_fan_out(cluster, endpoint, watchers, rounds):
    group = Watchers(cluster, watchers)
    writer = await RawConnection.connect(endpoint)
    put = pb.PutRequest(key=b"fan-out", value=b"v" * 256).SerializeToString()
    took = []
    try:
        await group.connect(b"fan-out")
        for _ in range(rounds):
            group.reset()
            started = time.perf_counter()
            await writer.ask(PUT, put)
            took.append(await group.wait_for_all() - started)
            await asyncio.sleep(0.005)
    finally:
        group.close()
        writer.close()
    return took


async def events_per_s(bench):
    """Ten watchers receive all events, while clients put as fast as possible. The time ends with the last event."""
    count, watchers = bench.size(20_000, 4_000), 10
    values = {server: [] for server in bench.clusters}
    put = pb.PutRequest(key=b"events/one", value=b"v" * 256).SerializeToString()
    request = pb.WatchRequest(
        create_request=pb.WatchCreateRequest(key=b"events/", range_end=b"events0")
    ).SerializeToString()
    for server in bench.alternate():
        endpoints = bench.clusters[server].endpoints
        counters = [EventCounter(count) for _ in range(watchers)]
        connections = []
        for number, counter in enumerate(counters):
            connections.append(await RawConnection.connect(endpoints[number % len(endpoints)]))
            connections[-1].open(WATCH, counter.on_message, None, request)
        for counter in counters:
            await counter.created
        writers = [await RawConnection.connect(bench.leaders[server].endpoint) for _ in range(8)]
        started = time.perf_counter()
        await pipeline(writers, PUT, iter([put] * count), 32)
        async with asyncio.timeout(LIMIT_S):
            ended = max([await counter.complete for counter in counters])
        values[server].append(count * watchers / (ended - started))
        for connection in connections + writers:
            connection.close()
    return Figure("events", f"events delivered to {watchers} watchers, 8 x 32 puts in flight", "/s", values)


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


async def catch_up(bench):
    """Watches begin up to 100,000 revisions back, on a member that is not the leader."""
    count = bench.size(100_000, 10_000)
    for server in bench.clusters:
        await fill(bench.leaders[server].endpoint, "history/", count, 64)
    figures = []
    for distance, turns in (
        (count // 100, bench.turns),
        (count // 10, bench.turns),
        (count, bench.turns * 3),
    ):
        first = {server: [] for server in bench.clusters}
        whole = {server: [] for server in bench.clusters}
        for server in bench.alternate(turns):
            leader = bench.leaders[server].endpoint
            other = next(one for one in bench.clusters[server].endpoints if one != leader)
            begun, ended = await time_catch_up(other, distance)
            first[server].append(1e3 * begun)
            whole[server].append(1e3 * ended)
        name = f"a watch {distance:,} revisions back"
        if distance == count:
            figures.append(Figure("catch-up", f"{name}, first event", "ms", first, at_least=0.05, aim=0.02))
        figures.append(Figure("catch-up by distance", f"{name}, all of them", "ms", whole, float(distance)))
    return figures


async def time_catch_up(endpoint, distance):
    """Opens a watch of the newest `distance` events. Returns the seconds until the first and until the last of
    them."""
    start = await newest_revision(endpoint) + 1 - distance
    connection = await RawConnection.connect(endpoint)
    counter = EventCounter(distance)
    create = pb.WatchCreateRequest(key=b"history/", range_end=b"history0", start_revision=start)
    started = time.perf_counter()
    connection.open(
        WATCH, counter.on_message, None, pb.WatchRequest(create_request=create).SerializeToString()
    )
    async with asyncio.timeout(LIMIT_S):
        begun, ended = await counter.first - started, await counter.complete - started
    connection.close()
    return begun, ended


async def newest_revision(endpoint):
    connection = await RawConnection.connect(endpoint)
    reply = await connection.ask(RANGE, pb.RangeRequest(key=b"\0").SerializeToString())
    connection.close()
    return pb.RangeResponse.FromString(reply).header.revision
