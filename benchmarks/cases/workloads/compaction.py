"""Measures the longest wait of a small put while three members compact many versions: of small values, of large values,
and of keys that were just deleted."""

import asyncio
import contextlib
from collections import defaultdict

from benchmarks.cases.background_load import compact, put_continuously
from benchmarks.cases.workloads.usage import commit, wait_until_idle
from benchmarks.harness.bench import Bench
from benchmarks.harness.raw_client import RawConnection
from benchmarks.harness.unary import TXN, group_in_txns, pipeline, puts
from benchmarks.reports.figures import Figure
from benchmarks.reports.sections import MAINTENANCE
from kvstore.pb.etcdserverpb_pb2 import DeleteRangeRequest, PutRequest

AFTERMATH_S = 0.3
"""The puts continue for this many seconds after the leader has responded, because followers may still be compacting."""
TXN_BYTES = 25_600


async def measure(bench: Bench) -> list[Figure]:
    small, large = bench.size(100_000, 5_000), bench.size(1_000, 50)
    async with bench.with_new_clusters() as fresh:
        return [
            await _measure(fresh, f"{small:,} keys that were just deleted", small, 256, deletes=True),
            await _measure(fresh, f"{small:,} small values", small, 256),
            await _measure(fresh, f"{large:,} values of 100 kB", large, 100_000),
        ]


async def _measure(
    bench: Bench, description: str, keys: int, value_bytes: int, *, deletes: bool = False
) -> Figure:
    """Each run overwrites all keys and compacts their previous versions, or creates, deletes and compacts them."""
    compacted = {}
    for server, leader in bench.leaders.items():
        await _write(leader.endpoint, 1 if deletes else keys, value_bytes)
        compacted[server] = await compact(leader.endpoint)
    waits = defaultdict(list)
    for server in bench.alternate():
        leader, members = bench.leaders[server], bench.clusters[server].members
        await _write(leader.endpoint, keys, value_bytes)
        await commit(leader, compacted[server] + 1)
        await asyncio.gather(*(wait_until_idle(member.pid) for member in members if member is not leader))
        if deletes:
            await _delete_all(leader.endpoint)
        async with put_continuously(leader.endpoint) as latencies_s:
            compacted[server] = await compact(leader.endpoint)
            await asyncio.sleep(AFTERMATH_S)
        waits[server].append(1e3 * max(latencies_s))
        bench.say(
            f"{server}, {description}: the slowest of {len(latencies_s):,} puts took {waits[server][-1]:.1f} ms"
        )
    name = f"slowest put during a compaction of {description}"
    return Figure(MAINTENANCE, name, "ms", dict(waits), at_least=2.0 if deletes else 1.5)


async def _write(endpoint: str, keys: int, value_bytes: int) -> None:
    requests = map(PutRequest.FromString, puts(f"compaction/{value_bytes}/", keys, value_bytes))
    with contextlib.closing(await RawConnection.connect(endpoint)) as connection:
        await pipeline([connection], TXN, group_in_txns(requests, max(1, TXN_BYTES // value_bytes)), 4)


async def _delete_all(endpoint: str) -> None:
    request = DeleteRangeRequest(key=b"compaction/", range_end=b"compaction0")
    with contextlib.closing(await RawConnection.connect(endpoint)) as connection:
        await connection.ask("/etcdserverpb.KV/DeleteRange", request.SerializeToString())
