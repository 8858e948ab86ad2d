"""Runs one after another, or several at a time. While one goes, the next is built, and those before it are checked."""

import asyncio
import json
import pickle
import sys

from tests.system.chaos.findings import Findings
from tools.launcher.hosts import OWN_NAMESPACES

LINE_BYTES_MAX = 64 << 20


async def campaign(plans, jobs, clocks, finished, ends):
    """jobs: clusters at a time. clocks: a library for members with clocks of their own, which every second run has.
    finished: is told the result of each run, and returns whether to go on. ends: whether to begin no more. Raises
    RuntimeError if a run fails."""
    clusters, stopped = asyncio.Semaphore(jobs), False

    async def work(clocks):
        """Its process makes one run after another, as importing the server and the client takes long."""
        nonlocal stopped
        code = f"from tests.system.chaos.run import main; main({str(clocks or '')!r})"
        process = await asyncio.create_subprocess_exec(
            *(*OWN_NAMESPACES, sys.executable, "-c", code),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            limit=LINE_BYTES_MAX,
        )
        while not stopped and not ends() and (plan := next(plans, None)):
            process.stdin.write(pickle.dumps(plan))
            built = await process.stdout.readline()
            async with clusters:
                if stopped or ends():
                    break
                process.stdin.write(b"begin\n")
                over = await process.stdout.readline()
            line = await process.stdout.readline()
            if not built or not over or not line:
                raise RuntimeError(f"the run of seed {plan.seed} failed; its logs are in {plan.folder}")
            stopped = not finished(plan, Findings(**json.loads(line))) or stopped
        process.stdin.close()
        await process.wait()

    async with asyncio.TaskGroup() as group:
        for number in range(2 * jobs):
            group.create_task(work(clocks if number % 2 == 0 else None))
