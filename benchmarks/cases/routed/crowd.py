"""Many instances and many routers: the time from an announcement to the event at every router, and memory.

A few processes (crowd_worker.py) play all instances and routers, connected to all members. Each instance has a stream
and a lease, each router a watch of the whole service. Every minute a tenth of the instances is replaced. An
announcement carries the time of its call, so that every router knows how old the event is.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
from collections.abc import Callable
from dataclasses import dataclass

from benchmarks.cases.memory import memory_of
from benchmarks.cases.routed.rows import Row, counted, timed
from benchmarks.cases.routed.testbed import LineProcess, request_json
from benchmarks.harness.bench import Bench
from tools.launcher.cluster import Cluster

LIMIT_MS = 50.0
ANNOUNCE_S = 300.0
ARRIVE_S = 1.0


@dataclass(frozen=True, slots=True)
class Crowd:
    """churn: share of the instances that is replaced in a minute. processes: for announcers, and again for
    routers."""

    instances: int = 5_000
    routers: int = 100
    churn: float = 0.1
    for_s: float = 60.0
    ttl_s: int = 10
    processes: int = 4

    @property
    def per_s(self) -> float:
        return self.instances * self.churn / 60


async def measure(bench: Bench, tick: Callable[[], None], crowd: Crowd) -> list[Row]:
    ages: dict[str, list[float]] = {}
    memory: dict[str, float] = {}
    missing: dict[str, int] = {}
    for server in bench.clusters:
        async with bench.apart(server) as cluster:
            ages[server], missing[server], memory[server] = await _one(server, cluster, crowd)
        tick()
    group = (
        f"{crowd.instances:,} instances, {crowd.routers} routers, {100 * crowd.churn:g} % replaced per minute"
    )
    return [
        timed(group, "announce → event at each router", ages, limit=LIMIT_MS),
        counted(group, "events that did not arrive", missing, limit=0),
        counted(group, "memory of the largest member", memory, "MiB"),
    ]


async def _one(server: str, cluster: Cluster, crowd: Crowd) -> tuple[list[float], int, float]:
    """Returns the ages of all events in ms, the number of missing events, and the largest member's memory in MiB."""
    async with contextlib.AsyncExitStack() as stack:
        watchers = [
            await _start_worker(stack, "watch", server, cluster, count=share)
            for share in shares(crowd.routers, crowd.processes)
        ]
        announcers = [
            await _start_worker(
                stack, "announce", server, cluster, count=share, number=number, ttl_s=crowd.ttl_s
            )
            for number, share in enumerate(shares(crowd.instances, crowd.processes))
        ]
        for one in watchers:
            await request_json(one, "begin")
        for one in announcers:
            await _begin_slowly(one, "begin")
        for one in announcers:
            one.send(f"churn {crowd.per_s / crowd.processes} {crowd.for_s}")
        replaced = sum(
            [json.loads(await one.read_line(crowd.for_s + ANNOUNCE_S))["replaced"] for one in announcers]
        )
        await asyncio.sleep(ARRIVE_S)
        ages = [age for one in watchers for age in (await request_json(one, "report"))["ages_ms"]]
        pids = [member.pid for member in cluster.members]
        memory = max(memory_of(pid).resident for pid in pids)
    return ages, replaced * crowd.routers - len(ages), memory


async def _begin_slowly(worker: LineProcess, word: str) -> None:
    await worker.request(word, ANNOUNCE_S)


async def _start_worker(
    stack: contextlib.AsyncExitStack, role: str, server: str, cluster: Cluster, **given: int
) -> LineProcess:
    config = {"role": role, "server": server, "endpoints": cluster.endpoints, **given}
    worker = await LineProcess.run(
        sys.executable, "-m", "benchmarks.cases.routed.crowd_worker", json.dumps(config)
    )
    stack.push_async_callback(worker.close)
    return worker


def shares(count: int, parts: int) -> list[int]:
    """Divides count into parts that differ by at most one."""
    return [count // parts + (part < count % parts) for part in range(parts)]
