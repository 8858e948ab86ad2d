"""Scenarios for members and the Python client. Each generator yields a label, a scenario and its seeded shape."""

import asyncio
import contextlib
import itertools
import subprocess
from functools import partial

from benchmarks.cases import leases
from benchmarks.cases.background_load import compact
from benchmarks.cases.common_requests import UNARY
from benchmarks.cases.cpu import timed
from benchmarks.cases.watches.watchers import Watcher, expected_events, running, start_all, verify
from benchmarks.cases.watches.writer import for_each, writer_for
from benchmarks.cases.workloads import client_load
from benchmarks.cases.workloads.usage import commit, single_member
from benchmarks.harness import rows
from benchmarks.harness.bench import leader_of
from benchmarks.harness.unary import fill, pipeline

REQUESTS = dict(zip(("pipelined-put", "put", "serial-put", "get", "range", "txn"), UNARY, strict=True))
LEASES, LIVE_PUTS, IN_FLIGHT = 1_000, 300, 16
MIN_RANGES = 20
"""The writes cover at least this many ranges, so that the watchers of one range do not get the entire history."""


def store_scenarios(random):
    yield "cluster", store, {"members": 3, "idle": 0}
    yield "idle-connections", store, {"members": 1, "idle": random.randint(1_000, 2_000)}


def watch_scenarios(random):
    """Costs multiply, so every seed has a shape that is large in all dimensions. The others each vary one aspect."""
    large = {"watches": (300, 500), "ranges": (10, 40), "keys": (300, 600), "history": (4_000, 8_000)}
    for label, bounds in {
        "large": {},
        "few-watches": {"watches": (1, 10), "idle": (1_000, 2_000)},
        "one-range": {"ranges": (1, 1)},
        "distinct-ranges": {"ranges": (500, 500), "keys": (2, 20)},
        "single-keys": {"keys": (1, 1)},
        "short-history": {"history": (50, 500)},
    }.items():
        yield label, watch, {name: random.randint(*pair) for name, pair in (large | bounds).items()}


def client_scenarios(random):
    yield "asyncio", client, {}


@contextlib.asynccontextmanager
async def idle_watches(endpoint, count):
    """Yields the given number of connections, each with a watch that gets no event."""
    watchers = [Watcher(b"idle/%d" % number) for number in range(count)]
    with running(watchers):
        await start_all(watchers, [endpoint])
        yield [watcher.connection for watcher in watchers]
        for watcher in watchers:
            watcher.raise_if_failed()


@contextlib.asynccontextmanager
async def store(bench, build, members, idle):
    cluster = await bench.cluster(str(build.bin / "kvstore"), bench.programs, members)
    endpoint, revisions = (await leader_of(cluster)).endpoint, itertools.count(1)
    await fill(endpoint, "range/", rows.KEYS)

    async def send(row):
        # Unlike h2load, this client checks the gRPC status of each response.
        requests = itertools.repeat(row.request.SerializeToString(), row.shape.calls // 8)
        await pipeline(connections[: row.shape.connections], row.method, requests, row.shape.streams)
        if row.method != rows.RANGE:
            await compact(endpoint, next(revisions))  # The deferred commit is part of the cost.

    async def grant_and_renew():
        first = leases.first_id()
        await leases.grant_leases(connections[:1], first, LEASES, ttl_s=3_600)
        await leases.renew_all(connections[0], first, LEASES)

    pids = [member.pid for member in cluster.members]
    work = {name: partial(send, row) for name, row in REQUESTS.items()} | {"lease": grant_and_renew}
    async with idle_watches(endpoint, idle + max(row.shape.connections for row in UNARY)) as connections:
        yield {name: partial(timed, pids, function) for name, function in work.items()}


@contextlib.asynccontextmanager
async def watch(bench, build, watches, ranges, keys, history, idle=0):
    names = [b"%03d/%03d" % (prefix, key) for key in range(keys) for prefix in range(max(ranges, MIN_RANGES))]
    watched = [(b"%03d/" if keys > 1 else b"%03d/000") % (number % ranges) for number in range(watches)]

    async def write(count):
        await for_each(itertools.islice(itertools.cycle(names), count), writer.put, IN_FLIGHT)

    async def resume(watchers):
        for watcher in watchers:
            watcher.watch(start_revision)
        await verify(expected_events(watchers, writer))

    async def deliver(watchers):
        writer.revisions.clear()
        await write(LIVE_PUTS)
        await verify(expected_events(watchers, writer))

    async def run(prepare, work):
        watchers = [Watcher(key, is_prefix=keys > 1) for key in watched]
        with running(watchers):
            await for_each(watchers, lambda watcher: prepare(watcher, member.endpoint), IN_FLIGHT)
            return await timed([member.pid], partial(work, watchers))

    async with (
        single_member(bench, str(build.bin / "kvstore")) as member,
        writer_for([member.endpoint]) as writer,
        idle_watches(member.endpoint, idle),
    ):
        for first in range(0, len(names), 100):
            start_revision = await writer.put_atomically(sorted(names[first : first + 100])) + 1
        writer.revisions.clear()
        await write(history)
        await commit(member, 1)
        # The order matters, because live delivery extends the history.
        yield {"resume": partial(run, Watcher.connect, resume), "live": partial(run, Watcher.start, deliver)}


@contextlib.asynccontextmanager
async def client(bench, build):
    script = build.bin / "python", "-P", client_load.__file__

    async def run(workload):
        command = [*script, "kvstore", member.endpoint, workload, "0.3"]
        per_s, cpu_s = map(float, (await asyncio.to_thread(subprocess.check_output, command)).split())
        return cpu_s, 1 / per_s

    async with single_member(bench, str(build.bin / "kvstore")) as member:
        yield {workload: partial(run, workload) for workload in client_load.WORKLOADS}
