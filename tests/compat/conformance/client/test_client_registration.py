"""Registered keys, group members and plain leases outlast outages and namesakes."""

import asyncio
import contextlib
import random

import pytest

from kvstore.client import Client, ClientError, sync
from tools.launcher.waiting import until


async def until_value(client, key, value):
    async def has_value():
        return await client.value(key) == value

    await until(has_value, f"{key} is {value}")


@pytest.mark.parametrize("seed", range(3))
async def test_the_key_returns_with_its_latest_value(client, seed):
    rng = random.Random(seed)
    async with client.register("key", "first", ttl_s=60) as me:
        assert (await client.value("key"), me.status.state) == (b"first", "running")
        for step in range(8):
            await asyncio.gather(*rng.sample([client.delete("key"), me.show(f"{step}")], 2))
            await until_value(client, "key", b"%d" % step)
        await client.lease_revoke((await client.get("key")).kvs[0].lease)
        await until_value(client, "key", b"7")
    assert (await client.value("key"), me.status.state) == (None, "stopped")


async def test_the_later_namesake_has_the_key_until_it_leaves(client):
    group = client.group("workers")
    async with group.join("host", "old", ttl_s=60) as first:
        async with group.join("host", "new", ttl_s=60):
            await until(lambda: "another process" in str(first.status.error))
            await first.show("busy")
            assert await group.members() == {"host": b"new"}
        await until_value(client, "workers/host", b"busy")
        await until(lambda: first.status.state == "running")


async def test_a_key_without_a_lease_is_never_overwritten(client, endpoint):
    await client.put("key", "permanent")
    with pytest.raises(ClientError, match=r"without a lease.*delete it"):
        await client.register("key").__aenter__()
    with sync.Client(endpoint) as blocking:
        me = blocking.register("key", "mine").start()
        await until(lambda: me.status.state == "retrying")
        assert await client.pop("key") == b"permanent"
        await until_value(client, "key", b"mine")
        me.stop()
        assert await client.value("key") is None
        me.start()
        await until_value(client, "key", b"mine")
    assert await client.value("key") is None
    with blocking:
        me.start()
        await until_value(client, "key", b"mine")


async def test_a_group_lists_no_locks_or_candidates(client):
    group = client.group("app")
    async with contextlib.AsyncExitStack() as blocks:
        recipes = (
            client.leadership("app"),
            client.lock("app/lock"),
            client.read_lock("app/pages"),
            client.semaphore("app/seats", 2),
            client.double_barrier("app/round", 1),
            group.join("abc"),
        )
        view = await blocks.enter_async_context(group.view())
        for recipe in recipes:
            await blocks.enter_async_context(recipe)
        await view.catch_up()
        assert (list(await group.members()), list(view)) == (["abc"], ["app/abc"])


@pytest.mark.slow
async def test_an_outage_ends_locks_but_neither_registrations_nor_plain_leases(
    cluster, client, restored, caplog
):
    (member,) = cluster.members
    await client.queue("jobs").put("value")
    async with (
        Client(member.endpoint, timeout_s=30) as own,
        own.lease(3) as lease,
        own.register("kept", ttl_s=3),
    ):
        lock = own.lock("lock", ttl_s=3)
        token = await lock.acquire()
        revision = (await own.put("plain", "", lease=lease)).revision
        async with own.queue("jobs").claim(0, ttl_s=3) as job:
            member.kill()
            late = own.register("late").start()
            await until(lambda: lock.is_lost and job.is_lost and "not renewed in time" in caplog.text)
            await asyncio.to_thread(cluster.revive)
        async with own.lock("lock", timeout_s=30):  # All earlier leases would have expired by now.
            await lock.release(token)
        await until(lambda: late.status.state == "running")
        await late.stop()
        assert [(await own.get(key)).kvs[0].create_revision <= revision for key in ("plain", "kept")] == [
            True
        ] * 2
        assert (
            lease.is_lost and not await own.values("__jobs/claimed/") and not await own.queue("jobs").size()
        )
    assert await client.value("plain") is None


@pytest.mark.slow
async def test_the_end_of_a_plain_lease_is_logged(client, caplog):
    async with client.lease(2) as lease:
        await client.lease_revoke(lease.id)
        await until(lambda: f"the lease {lease.id:x} has ended" in caplog.text)
        assert lease.is_lost


async def test_snapshots_yield_the_current_state_and_then_the_latest(client, endpoint):
    async with client.view("config/") as view:
        snapshots = view.snapshots()
        assert dict(await anext(snapshots)) == {}
        for value in "abc":
            await client.put("config/key", value)
        await view.catch_up()
        assert dict(await anext(snapshots)) == {"config/key": b"c"}
        waiting = asyncio.ensure_future(anext(snapshots))
        await client.delete("config/key")
        assert dict(await waiting) == {}
    assert [snapshot async for snapshot in snapshots] == []
    with pytest.raises(RuntimeError, match="not open"):
        await anext(client.view("config/").snapshots())
    with sync.Client(endpoint) as blocking:
        started = blocking.view("config/").start()
        assert next(started.snapshots()).revision > 0
        started.stop()
