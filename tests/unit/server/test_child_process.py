"""A child process never outlives the task that started it."""

import asyncio

import pytest

from kvstore.member.child_process import ChildProcess


@pytest.mark.parametrize("iterations", range(1, 10))
async def test_a_task_that_is_canceled_at_any_point_leaves_no_process_or_pipe(iterations):
    child = ChildProcess("kvstore.member.state.storage.check_process")

    async def wait_in_block():
        async with child:
            await asyncio.Event().wait()

    task = asyncio.create_task(wait_in_block())
    for _ in range(iterations):
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled() and child.popen.returncode is not None
    assert child.popen.stdout.closed and child.popen.stderr.closed
