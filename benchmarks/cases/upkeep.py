"""Measures how much a compaction or a snapshot delays the puts of a single client. For leases, see leases.py."""

import asyncio
import contextlib
import time

from benchmarks.cases.watch import newest_revision
from benchmarks.harness.raw_client import RawConnection
from benchmarks.harness.unary import PUT, fill
from benchmarks.reports.figures import Figure, percentile
from kvstore.pb import etcdserverpb_pb2 as pb

COMPACT = "/etcdserverpb.KV/Compact"
SNAPSHOT = "/etcdserverpb.Maintenance/Snapshot"
STORED_S = 2.0
LIMIT_S = 120.0


async def measure(bench):
    for server in bench.clusters:
        for _ in range(2):
            await fill(bench.leaders[server].endpoint, "upkeep/", bench.size(50_000, 5_000))
    figures = await measure_puts_during(bench, "a compaction", compaction, before=history)
    return figures + await measure_puts_during(bench, "a snapshot", snapshot)


async def measure_puts_during(bench, what, work, before=None):
    """One client puts, one after the other, while the work goes on. before: what must have been done by then, and
    is not measured."""
    p99 = {server: [] for server in bench.clusters}
    slowest = {server: [] for server in bench.clusters}
    for server in bench.alternate():
        if before is not None:
            await before(bench, server)
        async with put_continuously(bench.leaders[server].endpoint) as took:
            await work(bench, server)
        p99[server].append(1e3 * percentile(took, 0.99))
        slowest[server].append(1e3 * max(took))
    return [
        Figure("upkeep", f"put p99 beside {what}", "ms", p99),
        Figure("upkeep", f"slowest put beside {what}", "ms", slowest),
    ]


@contextlib.asynccontextmanager
async def put_continuously(endpoint):
    """Puts continuously with a single client, and yields the list of latencies in seconds."""
    connection = await RawConnection.connect(endpoint)
    put = pb.PutRequest(key=b"beside", value=b"v" * 256).SerializeToString()
    took = []
    is_running = True

    async def go_on():
        while is_running or not took:
            started = time.perf_counter()
            await connection.ask(PUT, put)
            took.append(time.perf_counter() - started)

    for _ in range(20):
        await connection.ask(PUT, put)
    task = asyncio.ensure_future(go_on())
    try:
        yield took
        is_running = False
        await task  # the last put may be the one that has waited longest
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task
        connection.close()


async def history(bench, server):
    """Writes old versions to compact, and waits until every member has stored them."""
    await fill(bench.leaders[server].endpoint, "upkeep/", bench.size(20_000, 3_000))
    await asyncio.sleep(STORED_S)


async def compaction(bench, server):
    await compact(bench.leaders[server].endpoint)


async def compact(endpoint, revision=0):
    """Compacts up to a revision, by default the newest, and waits until the versions are removed from the disk. Returns
    the revision."""
    connection = await RawConnection.connect(endpoint)
    target = revision or await newest_revision(endpoint)
    request = pb.CompactionRequest(revision=target, physical=True)
    await connection.ask(COMPACT, request.SerializeToString())
    connection.close()
    return target


async def snapshot(bench, server):
    connection = await RawConnection.connect(bench.leaders[server].endpoint)
    done = asyncio.get_running_loop().create_future()
    connection.call(SNAPSHOT, pb.SnapshotRequest().SerializeToString(), None, done.set_result)
    async with asyncio.timeout(LIMIT_S):
        await done
    connection.close()
