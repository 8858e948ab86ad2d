"""Entering a watch's block neither raises nor hangs if the store cannot confirm the watch."""

import asyncio

import pytest

from kvstore.client import Client, Unreachable, WatchCanceled
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.unit.client.server import answering, serving

UNUSED_ENDPOINT = "127.0.0.1:1"


def starting_tasks():
    return [task for task in asyncio.all_tasks() if task.get_name() == "start of a watch"]


async def test_entry_does_not_wait_for_an_unreachable_store(monkeypatch):
    monkeypatch.setattr("kvstore.client.watch._ENTRY_WAIT_S", 60)
    async with asyncio.timeout(20), Client(UNUSED_ENDPOINT, timeout_s=60) as client:
        async with client.watch("k") as watch:
            assert starting_tasks()
            with pytest.raises(TimeoutError):
                await watch.next(0.01)
        assert not starting_tasks()


async def test_a_client_that_does_not_wait_fails_at_the_first_read():
    async with Client(UNUSED_ENDPOINT, wait_for_endpoints=False) as client, client.watch("k") as watch:
        with pytest.raises(Unreachable):
            await watch.next(10)


async def test_a_rejection_is_raised_by_the_first_read():
    def reject(peer, stream, fields, data):
        response = pb.WatchResponse(created=True, canceled=True, cancel_reason="rejected")
        peer.answer(stream, response.SerializeToString())

    async with (
        serving(answering(reject)) as server,
        Client(server.endpoint) as client,
        client.watch("k") as watch,
    ):
        with pytest.raises(WatchCanceled, match="rejected"):
            await watch.next(10)


async def test_entry_stops_waiting_for_a_silent_store():
    async with (
        asyncio.timeout(20),
        serving(answering(lambda *request: None)) as server,
        Client(server.endpoint, timeout_s=0.05) as client,
        client.watch("k") as watch,
    ):
        assert not watch.is_connected


async def test_a_canceled_entry_leaves_no_stream_or_task():
    requested = asyncio.Event()
    async with (
        serving(answering(lambda *request: requested.set())) as server,
        Client(server.endpoint) as client,
    ):
        watch = client.watch("k")
        entry = asyncio.create_task(watch.__aenter__())
        await asyncio.wait_for(requested.wait(), 10)
        entry.cancel()
        with pytest.raises(asyncio.CancelledError):
            await entry
        assert not client.caller.streams
        assert not starting_tasks()
