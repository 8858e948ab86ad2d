"""Measures the longest wait of a small put while three members compact a long history of small or of large values."""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict

from benchmarks.cases.summary import MAINTENANCE
from benchmarks.cases.upkeep import compact, put_continuously
from benchmarks.cases.workloads.usage import commit, wait_until_idle
from benchmarks.harness.bench import Bench
from benchmarks.harness.raw_client import RawConnection
from benchmarks.harness.unary import TXN, group_in_txns, pipeline, puts
from benchmarks.reports.figures import Figure
from kvstore.pb.etcdserverpb_pb2 import PutRequest

AFTERMATH_S = 0.3
"""The puts continue for this many seconds after the leader has responded, because followers may still be compacting."""


async def measure(bench: Bench) -> list[Figure]:
    small, large = bench.size(100_000, 10_000), bench.size(1_000, 100)
    async with bench.anew() as own:
        return [
            await _measure(own, f"{small:,} small values", small, 256, per_txn=100),
            await _measure(own, f"{large:,} values of 100 kB", large, 100_000, per_txn=1),
        ]


async def _measure(bench: Bench, what: str, keys: int, value_bytes: int, per_txn: int) -> Figure:
    """Each run overwrites all keys, and then compacts their previous versions."""

    async def write(endpoint: str) -> None:
        requests = map(PutRequest.FromString, puts(f"compaction/{value_bytes}/", keys, value_bytes))
        with contextlib.closing(await RawConnection.connect(endpoint)) as connection:
            await pipeline([connection], TXN, group_in_txns(requests, per_txn), 4)

    compacted = {}
    for server, leader in bench.leaders.items():
        await write(leader.endpoint)
        compacted[server] = await compact(leader.endpoint)
    waits = defaultdict(list)
    for server in bench.alternate():
        endpoint = bench.leaders[server].endpoint
        await write(endpoint)
        await commit(bench.leaders[server], compacted[server] + 1)
        await asyncio.gather(
            *(wait_until_idle(member.program.pid) for member in bench.clusters[server].members)
        )
        async with put_continuously(endpoint) as took:
            compacted[server] = await compact(endpoint)
            await asyncio.sleep(AFTERMATH_S)
        waits[server].append(1e3 * max(took))
        bench.say(f"{server}, {what}: the slowest of {len(took):,} puts took {waits[server][-1]:.1f} ms")
    return Figure(MAINTENANCE, f"slowest put during a compaction of {what}", "ms", dict(waits), at_least=1.5)
