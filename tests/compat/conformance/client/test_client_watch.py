"""Tests watches against real servers. No event may be lost or repeated."""

import asyncio
import gc

import pytest

from kvstore.client import Client, errors

CLUSTER = {
    "flags": ("--experimental-watch-progress-notify-interval", "100ms", "--max-request-bytes", "1048576")
}


async def next_events(watch, count):
    """Returns the next `count` events. Fails if the last batch contains more."""
    received = []
    async with asyncio.timeout(10):
        while len(received) < count:
            received += (await anext(watch)).events
    assert len(received) == count
    return received


async def test_changes_in_order(client):
    async with client.watch("k/", prefix=True, prev_kv=True) as watch:
        revision = await watch.created()
        await client.put("k/a", "1")
        await client.put("other", "1")
        await client.put("k/a", "2")
        await client.delete("k/a")
        put, change, delete = await next_events(watch, 3)
        assert put.kv.mod_revision == revision + 1
        assert (put.type, put.kv.value, put.prev_kv) == ("PUT", b"1", None)
        assert change.prev_kv is not None and change.prev_kv.value == b"1"
        assert (delete.type, delete.kv.key) == ("DELETE", b"k/a")


async def test_a_fragmented_revision_is_reassembled(client):
    """The revision is larger than the server's message limit, so it comes in several responses."""
    async with client.watch("big", prefix=True, progress_notify=False) as watch:
        await watch.created()
        first = await client.put("big0", b"x" * 900_000)
        for i in range(1, 5):
            await client.put(f"big{i}", b"x" * 900_000)
        async with client.watch(
            "big", prefix=True, start_revision=first.revision, prev_kv=True, progress_notify=False
        ) as replay_watch:
            received = await next_events(replay_watch, 5)
        assert [len(e.kv.value) for e in received] == [900_000] * 5
        deletion = await client.delete("big", prefix=True)
        async with client.watch(
            "big", prefix=True, start_revision=deletion.revision, prev_kv=True, progress_notify=False
        ) as replay_watch:
            batch = await anext(replay_watch)
        assert [e.type for e in batch.events] == ["DELETE"] * 5
        assert sum(len(e.prev_kv.value) for e in batch.events if e.prev_kv) == 4_500_000


async def test_history_filters_and_cancel(client):
    first = await client.put("a", "1")
    await client.delete("a")
    await client.put("a", "2")
    deletes = client.watch("a", start_revision=first.revision, no_put=True)
    assert [e.type for e in await next_events(deletes, 1)] == ["DELETE"]
    puts = client.watch("a", start_revision=first.revision, no_delete=True)
    assert [e.kv.value for e in await next_events(puts, 2)] == [b"1", b"2"]
    await puts.cancel()
    assert [batch async for batch in puts] == []
    next_batch = asyncio.ensure_future(anext(deletes, None))
    await asyncio.sleep(0.02)
    await deletes.cancel()
    while (batch := await next_batch) is not None:  # a progress notification may arrive first
        assert batch.is_progress
        next_batch = asyncio.ensure_future(anext(deletes, None))


async def test_a_read_that_times_out_loses_no_events(client):
    async with client.watch("a", progress_notify=False) as watch:
        await watch.created()
        received = []
        timeout_count = 0
        for number in range(20):
            try:
                while True:
                    received += (await asyncio.wait_for(anext(watch), 0.005)).events
            except TimeoutError:
                timeout_count += 1
            await client.put("a", str(number))
        received += await next_events(watch, 20 - len(received))
        assert [int(e.kv.value) for e in received] == list(range(20))
        assert timeout_count == 20


async def test_progress_moves_an_idle_watch_past_a_compaction(client):
    async with client.watch("idle") as watch:
        start_revision = await watch.created()
        last_revision = start_revision
        for _ in range(5):
            last_revision = (await client.put("busy", "x")).revision
        async with asyncio.timeout(5):
            batch = await anext(watch)
            while batch.revision < last_revision:
                batch = await anext(watch)
        assert batch.is_progress and batch.events == []
        assert watch.next_revision == last_revision + 1


async def test_progress_on_request(client):
    # etcd before 3.5.13 ignores progress requests until the watch has had an event.
    await client.put("idle", "x")
    async with client.watch("idle", progress_notify=False) as watch:
        await watch.created()
        put = await client.put("idle", "y")
        await next_events(watch, 1)
        await watch.request_progress()
        async with asyncio.timeout(5):
            batch = await anext(watch)
        assert batch.is_progress and batch.revision == put.revision


async def test_a_compacted_start_revision_is_an_error(client):
    first = await client.put("compacted", "1")
    last = await client.put("compacted", "2")
    await client.compact(last.revision, physical=True)
    watch = client.watch("compacted", start_revision=first.revision)
    with pytest.raises(errors.Compacted) as raised:
        await anext(watch)
    assert raised.value.compact_revision == last.revision
    with pytest.raises(errors.Compacted):
        await anext(watch)


async def test_a_rejected_watch_is_an_error(client):
    with pytest.raises(errors.WatchCanceled, match="range is empty") as raised:
        await client.watch("b", range_end="a").created()
    assert "watcher range is empty" in raised.value.reason


async def test_closing_the_client_ends_its_watches(cluster):
    client = Client(cluster.endpoints)
    watch, idle = client.watch("a", progress_notify=False), client.watch("b")
    await watch.created()
    await idle.created()
    next_batch = asyncio.ensure_future(anext(watch, None))
    await asyncio.sleep(0.02)
    await client.close()
    assert await next_batch is None
    assert [batch async for batch in idle] == []


async def test_an_abandoned_watch_is_canceled(client):
    async def abandon_watch():
        await client.put("a", "1")
        async for _ in client.watch("a", start_revision=1):
            break

    await client.compact((await client.put("a", "0")).revision)
    with pytest.raises(errors.Compacted):
        await abandon_watch()
    watch = client.watch("a", progress_notify=False)
    await watch.created()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(anext(watch), 0.01)
    del watch
    # This task references the canceled frames until it suspends again.
    await asyncio.sleep(0)
    gc.collect()
    assert client.caller.streams == set()
