"""Measures a store of 1 GB: its memory, uncached ranges, a restart and a snapshot."""

import asyncio
import contextlib
import random
import time
from collections import defaultdict
from itertools import islice

from benchmarks.cases.cpu import cpu_s
from benchmarks.cases.memory import memory_of
from benchmarks.harness.raw_client import RawConnection
from benchmarks.harness.unary import RANGE, fill, pipeline
from benchmarks.reports import sections
from benchmarks.reports.figures import Figure
from kvstore.pb.etcdserverpb_pb2 import RangeRequest, SnapshotRequest
from tools.launcher.process import Program

GROUP = sections.MEMORY
SNAPSHOT = "/etcdserverpb.Maintenance/Snapshot"
TIMEOUT_S = 600.0
PUTS_PER_TXN = 10
LARGE_VALUE_BYTES = 10_240
SAMPLE_S = 0.5
SETTLE_S, IDLE_LOAD = 3.0, 0.2
"""Storage counts as idle after this many seconds in which all members together use at most this share of a core."""


async def measure(bench):
    keys, large_values = bench.size(1_000_000, 20_000), bench.size(80_000, 10_000)
    idle, filled, peak = {}, {}, {}
    ranges, snapshot_s, restart_s = defaultdict(list), defaultdict(list), defaultdict(list)
    async with bench.with_new_clusters() as fresh:
        for server, leader in fresh.leaders.items():
            idle[server] = resident_mib(fresh.clusters[server])
            filling = fill(leader.endpoint, "large/", keys, 128, puts_per_txn=PUTS_PER_TXN)
            peak[server] = await peak_mib(fresh.clusters[server], filling)
            filled[server] = resident_mib(fresh.clusters[server])
            await fill(leader.endpoint, "value/", large_values, LARGE_VALUE_BYTES, puts_per_txn=PUTS_PER_TXN)
            bench.say(f"{server} is filled")
        for server in fresh.alternate():
            ranges[server].append(await range_rate(bench, fresh.leaders[server].endpoint, keys))
        for server in fresh.alternate():
            follower = next(
                member for member in fresh.clusters[server].members if member is not fresh.leaders[server]
            )
            snapshot_s[server].append(await time_snapshot(follower))
            restart_s[server].append(await time_restart(follower))
    return [
        Figure(GROUP, "memory of an idle member", "MiB", idle),
        Figure(GROUP, "memory with a million keys", "MiB", filled, at_least=0.7),
        Figure(GROUP, "peak memory while writing a million keys", "MiB", peak),
        Figure(GROUP, "ranges of 1,000 keys, all different", "/s", dict(ranges)),
        Figure(GROUP, "startup with 1 GB", "s", dict(restart_s), at_least=0.5),
        Figure(GROUP, "saving a snapshot of 1 GB", "s", dict(snapshot_s)),
    ]


def resident_mib(cluster):
    """Returns the memory of each member, the smallest first."""
    return sorted(memory_of(member.pid).resident for member in cluster.members)


async def peak_mib(cluster, writing):
    """Returns each member's highest memory from the start of `writing` until storage is idle."""
    task, samples, busy_at = asyncio.create_task(writing), [], time.monotonic()
    while time.monotonic() < busy_at + SETTLE_S:
        samples.append([memory_of(member.pid).resident for member in cluster.members])
        before_s = sum(cpu_s(member.pid) for member in cluster.members)
        await asyncio.sleep(SAMPLE_S)
        load = (sum(cpu_s(member.pid) for member in cluster.members) - before_s) / SAMPLE_S
        if load > IDLE_LOAD or not task.done():
            busy_at = time.monotonic()
    await task
    return sorted(map(max, zip(*samples, strict=True)))


async def range_rate(bench, endpoint, keys):
    """Returns the requests per second for random ranges of 1,000 keys, which no cache can serve."""
    starts = iter(random.sample(range(keys - 1_000), keys - 1_000))
    connections = [await RawConnection.connect(endpoint) for _ in range(4)]
    started, calls, elapsed_s = time.perf_counter(), 0, 0.0
    while not bench.is_long_enough(elapsed_s):
        requests = [
            RangeRequest(key=b"large/%08d" % start, range_end=b"large/%08d" % (start + 1_000))
            for start in islice(starts, bench.size(400, 50))
        ]
        await pipeline(connections, RANGE, (request.SerializeToString() for request in requests), 1)
        calls, elapsed_s = calls + len(requests), time.perf_counter() - started
    for connection in connections:
        connection.close()
    return calls / elapsed_s


async def time_snapshot(member):
    """Returns the seconds that a member takes to stream a snapshot."""
    with contextlib.closing(await RawConnection.connect(member.endpoint)) as connection:
        done, started = asyncio.get_running_loop().create_future(), time.perf_counter()
        connection.call(SNAPSHOT, SnapshotRequest().SerializeToString(), None, done.set_result)
        async with asyncio.timeout(TIMEOUT_S):
            status = await done
        assert not status, f"the snapshot has failed: {status}"
        return time.perf_counter() - started


async def time_restart(member):
    """Restarts a member, and returns the seconds from the start of its process to its first response."""
    await Program(member).stop(timeout_s=60)
    started = time.perf_counter()
    member.start()
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            try:
                connection = await RawConnection.connect(member.endpoint)
                break
            except OSError:
                await asyncio.sleep(0.005)
        with contextlib.closing(connection):
            await connection.ask(
                RANGE, RangeRequest(key=b"large/00000007", serializable=True).SerializeToString()
            )
    elapsed_s = time.perf_counter() - started
    await member.until_ready(TIMEOUT_S)
    return elapsed_s
