"""Writes whose deadline has expired at the client."""

import asyncio
from random import Random

import pytest

from kvstore.client import Client, ClientError, Op
from tests.system.chaos.go_client import call_as_go_does
from tools.launcher.cluster import QUICK_ELECTIONS, running_cluster
from tools.launcher.waiting import wait_for

SIZES = [10**4] * 5 + [10**5, 10**6]


@pytest.mark.slow
async def test_a_write_that_timed_out_without_a_leader_is_not_made_later():
    """If a member fails a write before the client's deadline, etcd's Go client retries the write. The test imitates
    that client, and checks that no attempt is applied."""
    with running_cluster(size=3, flags=QUICK_ELECTIONS) as cluster:
        member, *others = cluster.members
        for other in others:
            other.kill()
        wait_for(lambda: (status := member.status()) is not None and not status.leader, "no leader")
        async with Client(cluster.endpoints) as client:
            call_as_go_does(client, Random(1))
            puts = [client.put(f"late/{number}", "x") for number in range(300)]
            puts += [client.txn(success=[Op.put(f"late/large/{size}", bytes(size))]) for size in SIZES]
            results = await asyncio.gather(*puts, return_exceptions=True)
        assert all(isinstance(result, ClientError) for result in results)
        for other in others:
            other.start()
        cluster.wait_ready()
        member.calls.put(b"after")
        # the dropped transactions must have released their flow-control window
        async with Client(member.endpoint) as client:
            await client.txn(success=[Op.put("large", bytes(10**6))])
        applied = member.calls.range(b"late/", range_end=b"late0").kvs
        assert {kv.key: kv.version for kv in applied} == {}
