"""How `kvctl deploy` ends its local programs."""

import asyncio
import os
import signal
from subprocess import PIPE

from kvstore.services.deployment.releases import programs


async def test_a_program_that_has_just_exited_causes_no_warning(caplog):
    process = await asyncio.create_subprocess_exec("cat", stdin=PIPE)
    os.kill(process.pid, signal.SIGTERM)
    os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)  # noqa: ASYNC222 - the loop must not see the exit
    await programs.end(process)
    assert (process.returncode, caplog.messages) == (-signal.SIGTERM, [])


async def test_a_child_that_keeps_the_pipes_open_is_not_awaited():
    script = "exec 3<&0; cat <&3 & echo started; wait"
    reading, writing = os.pipe()
    try:
        process = await asyncio.create_subprocess_exec("sh", "-c", script, stdin=reading, stdout=PIPE)
        await process.stdout.readline()
        await asyncio.wait_for(programs.end(process), 30)
    finally:
        os.close(reading)
        os.close(writing)
    assert process.returncode == -signal.SIGKILL
