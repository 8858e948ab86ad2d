"""Tests the synchronous client in scripts, in forked processes and inside a running event loop."""

import subprocess
import sys

import pytest

from kvstore.client.sync import Client


@pytest.fixture
def client(cluster):
    with Client(cluster.endpoints) as client:
        client.delete("", prefix=True)
        yield client


def test_watch_next_times_out_and_later_returns_a_change(client):
    watch = client.watch("a")
    watch.created()
    with pytest.raises(TimeoutError):
        watch.next(0.01)
    put = client.put("a", "1")
    assert watch.next(20).revision == put.revision
    assert client.watch("a", start_revision=put.revision).next().events[0].kv.value == b"1"


PROGRAM = """
import asyncio, multiprocessing, pickle, sys
from kvstore.client import Client as AsyncClient
from kvstore.client.sync import Client

client = Client(sys.argv[1])
shared = AsyncClient(sys.argv[1])
client.put("parent", "1")

def child(number, sent, sent_async):
    client.put(f"child/{number}", sent.value("parent"))
    asyncio.run(shared.put(f"async/{number}", "1"))
    asyncio.run(sent_async.get("parent"))

async def both():
    # The synchronous client also works inside a running event loop, such as a notebook's.
    client.put("loop", "1")
    await shared.put("async/parent", "1")

if __name__ == "__main__":
    asyncio.run(both())
    asyncio.run(both())
    context = multiprocessing.get_context("fork")
    sent = pickle.loads(pickle.dumps((client, shared)))  # as if sent to a spawned process
    children = [context.Process(target=child, args=(number, *sent)) for number in range(3)]
    [each.start() for each in children]
    [each.join() for each in children]
    print([each.exitcode for each in children], sorted(client.values("")))
"""


def test_a_client_made_before_a_fork_works_in_every_process(cluster, client):
    result = subprocess.run(
        [sys.executable, "-c", PROGRAM, cluster.endpoints[0]],
        capture_output=True,
        text=True,
        timeout=30,
    )
    keys = [
        "async/0",
        "async/1",
        "async/2",
        "async/parent",
        "child/0",
        "child/1",
        "child/2",
        "loop",
        "parent",
    ]
    assert (result.stdout.strip(), result.stderr) == (f"[0, 0, 0] {keys}", "")
