"""kvstore.client.concurrency behaves as it did in the first release, where it was the only API for locks."""

import asyncio

import pytest

from kvstore.client import Client
from kvstore.client.concurrency import SessionExpired, Turn, observe
from tests.support.recipes import until_queued
from tools.launcher.cluster import running_cluster


@pytest.fixture(scope="module")
def endpoints():
    with running_cluster() as cluster:
        yield cluster.endpoints


async def test_turns_are_acquired_in_order_and_are_observed(endpoints):
    async with Client(endpoints) as client:
        leases = [(await client.lease_grant(60)).id for _ in range(2)]
        first, second = (Turn(client, "job", lease) for lease in leases)
        assert (first.prefix, first.key, first.revision) == (b"job/", b"job/%x" % leases[0], 0)
        await first.acquire("one")
        create_revision = (await client.get(first.key)).kvs[0].create_revision
        assert first.revision == first.header.revision == create_revision
        holders = observe(client, "job")
        assert (await anext(holders))[1].value == b"one"
        next_turn = asyncio.create_task(second.acquire("two"))
        await until_queued(client, "job/", 2)
        await first.acquire("again")
        assert first.revision == create_revision, "a lease keeps its position"
        assert (await anext(holders))[1].value == b"again"
        with pytest.raises(TimeoutError):
            await client.lock("job").acquire(0)
        assert not next_turn.done()
        for _ in range(2):
            await first.release()
        await next_turn
        assert (await anext(holders))[1].key == second.key
        assert first.revision == 0 and leases[0] in await client.leases()
        await holders.aclose()


async def test_a_waiter_that_is_cancelled_or_expires_leaves_the_queue(endpoints):
    async with Client(endpoints) as client:
        leases = [(await client.lease_grant(60)).id for _ in range(3)]
        holder, cancelled, expired = (Turn(client, "queue", lease) for lease in leases)
        await holder.acquire()
        tasks = [asyncio.create_task(turn.acquire()) for turn in (cancelled, expired)]
        await until_queued(client, "queue/", 3)
        await client.get("queue/")  # after this round trip, both waiters have their responses
        tasks[0].cancel()
        await asyncio.wait(tasks[:1])
        assert not (await client.get(cancelled.key)).kvs
        await client.lease_revoke(leases[2])
        await holder.release()
        with pytest.raises(SessionExpired):
            await tasks[1]
