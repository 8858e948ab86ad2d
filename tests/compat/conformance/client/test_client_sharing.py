"""Every kind of object can be shared by threads, tasks, forked processes and greenlets."""

import subprocess
import sys

import pytest

from tests.compat.conformance.client import sharing

EXIT_IN_CHILD = """
import asyncio, os, sys
from kvstore.client import Client, sync
from kvstore.discovery import announce

def fork_and_count_keys():
    if not (pid := os.fork()):
        sys.exit()
    assert os.waitpid(pid, 0)[1] == 0
    with sync.Client(sys.argv[1]) as observer:
        print(len(observer.values("")), flush=True)

async def blocks():
    async with Client(sys.argv[1]) as client, client.lock("job"), client.group("workers").join("one"):
        async with announce("web", port=9, endpoints=client), client.view(""):
            fork_and_count_keys()

async def main():
    try:
        await blocks()
    except SystemExit:  # asyncio.run() would close the selector that the child shares with its parent.
        os._exit(0)

if sys.argv[2] == "asyncio":
    asyncio.run(main())
else:
    with sync.Client(sys.argv[1]) as client, client.lock("job"), client.group("workers").join("one"):
        with announce("web", port=9, endpoints=client), client.view(""):
            fork_and_count_keys()
"""


@pytest.mark.deep
@pytest.mark.parametrize("mode", ["threads", "tasks", "fork", "gevent"])
def test_every_kind_of_object_can_be_shared(endpoint, mode):
    command = [sys.executable, "-P", sharing.__file__, mode, endpoint]
    result = subprocess.run(command, capture_output=True, text=True, timeout=100)
    assert (result.stdout.split(), result.returncode) == (list(sharing.SCENARIOS), 0), result.stderr


@pytest.mark.slow
@pytest.mark.parametrize("api", ["asyncio", "synchronous"])
async def test_child_that_exits_normally_leaves_the_keys_of_its_parent(client, endpoint, api):
    command = [sys.executable, "-c", EXIT_IN_CHILD, endpoint, api]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60)  # noqa: ASYNC221
    assert (result.stdout, result.returncode) == ("3\n", 0), result.stderr
    assert await client.values("") == {}
