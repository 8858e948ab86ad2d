"""Runs the agent of the directory in the first argument, on a host without a Docker announcer."""

import asyncio
import contextlib
import signal
import sys
from pathlib import Path

from kvstore.services.readiness import console
from kvstore.up.agent.loop import Agent


async def _main(directory: str) -> None:
    task = asyncio.create_task(Agent(Path(directory), has_own_process=True).run())
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    with contextlib.suppress(asyncio.CancelledError):
        await task


if __name__ == "__main__":
    console.configure()
    asyncio.run(_main(sys.argv[1]))
