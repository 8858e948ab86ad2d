"""Compares what the same work costs in two builds, which run on this host in alternation.

A scenario is an asynchronous context manager that starts one build, and yields its workloads by name. A workload is a
coroutine function that does a fixed amount of work, checks the result, and returns its CPU seconds and elapsed seconds.
"""

import asyncio
import contextlib
import math
import tempfile
import time
from pathlib import Path
from random import Random
from statistics import fmean, median

import uvloop

from benchmarks.cases.compared import member, proxy
from benchmarks.harness.bench import Bench
from kvstore.shared.open_files import raise_limit
from tools.launcher.process import Programs

AREAS = {
    "store": member.store_scenarios,
    "watch": member.watch_scenarios,
    "client": member.client_scenarios,
    "routing": proxy.scenarios,
}
CPU_LIMIT, ELAPSED_LIMIT = 1.25, 3.0
"""The highest acceptable ratios. Elapsed time is much noisier, but only it reveals requests that wait."""
TURNS, CONFIRMATION_TURNS = 5, 9
TURN_S = 0.2
"""Seconds for which a turn repeats a short workload, because the CPU clock advances in ticks of up to 4 ms."""
TIMEOUT_S = 120


def compare(old, new, area, seed, directory):
    """Prints the ratios of each workload, and yields the name and a description of each confirmed regression."""
    raise_limit()
    directory.mkdir(parents=True, exist_ok=True)
    for label, scenario, shape in AREAS[area](Random(seed)):
        suspects = None
        for turns in (TURNS, CONFIRMATION_TURNS):
            with tempfile.TemporaryDirectory(dir=directory) as folder:
                ratios = uvloop.run(measure((old, new), scenario, shape, Path(folder), turns, suspects))
            suspects = {}
            for workload, (cpu, elapsed) in ratios.items():
                name = f"costs/{area}/{workload}/{label}"
                detail = f"{cpu:.2f}x CPU time, {elapsed:.2f}x elapsed time {shape or ''}"
                print(f"{name}{' (second run)' * (turns != TURNS)}: {detail}", flush=True)
                if is_worse(cpu, elapsed):
                    suspects[workload] = name, detail
            if not suspects:
                break
        yield from suspects.values()


def is_worse(cpu, elapsed):
    return cpu > CPU_LIMIT or elapsed > ELAPSED_LIMIT


async def measure(builds, scenario, shape, folder, turns, names):
    """Starts both builds, and returns the ratios of the named workloads, or of all workloads if `names` is None."""
    async with Programs() as programs, contextlib.AsyncExitStack() as stack:
        async with asyncio.timeout(TIMEOUT_S), asyncio.TaskGroup() as group:
            contexts = [scenario(Bench(folder, programs), build, **shape) for build in builds]
            starts = [group.create_task(stack.enter_async_context(context)) for context in contexts]
        old, new = (start.result() for start in starts)
        return {name: await median_ratios(old[name], new[name], turns) for name in names or old}


async def median_ratios(old, new, turns):
    """Returns the ratios of CPU time and of elapsed time, which are infinite if the new build fails. Only adjacent
    turns are compared, because the speed of a shared host drifts."""
    ratios = []
    for turn in range(turns):
        costs = {}
        for workload in (new, old) if turn % 2 else (old, new):
            try:
                costs[workload] = await mean_cost(workload)
            except Exception as error:
                if workload is old:
                    raise
                print(f"the new build failed a workload: {error!r}")
                return math.inf, math.inf
        ratios.append([after / before for before, after in zip(costs[old], costs[new], strict=True)])
        verdicts = [is_worse(*pair) for pair in ratios]
        if verdicts.count(verdicts[-1]) > turns / 2:
            break  # The remaining turns cannot change the majority.
    return tuple(map(median, zip(*ratios, strict=True)))


async def mean_cost(workload):
    costs, deadline_s = [], time.perf_counter() + TURN_S
    async with asyncio.timeout(TIMEOUT_S):
        while not costs or time.perf_counter() < deadline_s:
            costs.append(await workload())
    return tuple(map(fmean, zip(*costs, strict=True)))
