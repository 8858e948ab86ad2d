"""Schedules the runs. While one run injects faults, the next is set up and the previous one is checked."""

import asyncio
import json
import pickle
import sys

from tests.system.chaos.findings import Findings
from tools.launcher.hosts import OWN_NAMESPACES

LINE_BYTES_MAX = 64 << 20


async def campaign(plans, jobs, clock_library, on_result, should_stop):
    """Executes the plans, and raises RuntimeError if a worker process fails.

    Args:
        jobs: The number of clusters that run concurrently.
        clock_library: The library that gives members fake wall clocks, or None. Every second worker uses it.
        on_result: Is called with each plan and its Findings, and returns whether to continue.
        should_stop: Returns whether to stop starting new runs.
    """
    cluster_slots, stopped = asyncio.Semaphore(jobs), False

    async def work(clock_library):
        """Feeds plans to one worker process. The process is reused, because its imports are slow."""
        nonlocal stopped
        code = f"from tests.system.chaos.run import main; main({str(clock_library or '')!r})"
        process = await asyncio.create_subprocess_exec(
            *(*OWN_NAMESPACES, sys.executable, "-c", code),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            limit=LINE_BYTES_MAX,
        )
        while not stopped and not should_stop() and (plan := next(plans, None)):
            # run.py describes this exchange of lines with the worker.
            process.stdin.write(pickle.dumps(plan))
            built_line = await process.stdout.readline()
            async with cluster_slots:
                if stopped or should_stop():
                    break
                process.stdin.write(b"begin\n")
                over_line = await process.stdout.readline()
            result_line = await process.stdout.readline()
            if not built_line or not over_line or not result_line:
                raise RuntimeError(f"the run of seed {plan.seed} failed; its logs are in {plan.folder}")
            stopped = not on_result(plan, Findings(**json.loads(result_line))) or stopped
        process.stdin.close()
        await process.wait()

    async with asyncio.TaskGroup() as group:
        for number in range(2 * jobs):
            group.create_task(work(clock_library if number % 2 == 0 else None))
