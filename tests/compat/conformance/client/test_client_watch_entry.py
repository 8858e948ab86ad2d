"""Entering a watch's block neither raises nor hangs if the store cannot confirm the watch, and the block's requests
do not overtake the watch."""

import asyncio

import pytest

from kvstore.client import Client, ClientError, Unreachable, WatchCanceled
from kvstore.client.rpc.methods import AUTHENTICATE, PUT, RANGE, WATCH
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.unit.client.server import answering, serving
from tools.launcher.waiting import until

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


class Store:
    """A fake store that records the paths of its requests, and confirms watches only if `confirms` is true."""

    def __init__(self):
        self.is_up, self.confirms, self.has_leader, self.paths = False, True, True, []

    async def script(self, peer):
        if self.is_up:
            await answering(self.answer)(peer)

    def answer(self, peer, stream, fields, data):
        path, header = fields[":path"], pb.ResponseHeader(revision=5)
        self.paths.append(path)
        if not self.has_leader and "hasleader" in fields:
            peer.refuse(stream, 14, "no leader")
        elif path != WATCH.path:
            peer.answer(stream, pb.LeaseKeepAliveResponse(header=header, TTL=9).SerializeToString())
        elif self.confirms:
            peer.head(stream)
            peer.message(stream, pb.WatchResponse(header=header, created=True).SerializeToString())


@pytest.fixture
async def store(monkeypatch):
    """Yields a Store that is down. A watch retries only for a request, and holds up requests for a long time."""
    monkeypatch.setattr("kvstore.client.watch.PAUSE_FIRST_S", 600)
    monkeypatch.setattr("kvstore.client.watch.PAUSE_LONGEST_S", 600)
    monkeypatch.setattr("kvstore.client.rpc.caller.WATCH_HOLD_S", 600)
    store = Store()
    async with serving(store.script) as server:
        store.endpoint = server.endpoint
        yield store


async def recover(store, client):
    store.is_up = True
    await client.caller.reach(20)


@pytest.mark.parametrize("wait_for_endpoints", [True, False])
@pytest.mark.parametrize(
    "request_of",
    [
        lambda client: client.put("k", "v"),
        lambda client: client.get("k"),
        lambda client: client.delete("k"),
        lambda client: client.txn([]),
        lambda client: client.lease_revoke(1),
    ],
    ids=["put", "get", "delete", "txn", "lease_revoke"],
)
async def test_a_request_does_not_overtake_a_watch_after_an_outage(store, request_of, wait_for_endpoints):
    client = Client(store.endpoint, timeout_s=40, wait_for_endpoints=wait_for_endpoints)
    async with client, client.watch("k") as watch:
        await recover(store, client)
        await request_of(client)
        assert store.paths[0] == WATCH.path and watch.is_connected
        assert not client.caller.starting_watches


async def test_an_unconfirmed_watch_holds_up_no_login_or_renewal_and_nothing_after_its_end(store):
    store.confirms = False
    async with asyncio.timeout(20), Client(store.endpoint, timeout_s=600) as client:
        async with client.watch("k"):
            await recover(store, client)
            put = asyncio.create_task(client.put("k", "v"))
            await until(lambda: WATCH.path in store.paths)
            await client.authenticate("user", "password")
            await client.lease_keep_alive_once(1)
            assert AUTHENTICATE.path in store.paths and PUT.path not in store.paths
        await put


async def test_a_request_keeps_half_of_its_time(store):
    store.confirms = False
    async with Client(store.endpoint, timeout_s=600) as client, client.watch("k"):
        await recover(store, client)
        await client.caller.write(PUT, pb.PutRequest(key=b"k"), timeout_s=1.5)
        assert store.paths == [WATCH.path, PUT.path]


async def test_a_watch_holds_up_requests_once_for_each_outage(store, monkeypatch):
    store.confirms = False
    async with (
        asyncio.timeout(20),
        Client(store.endpoint, timeout_s=600) as client,
        client.watch("k") as watch,
    ):
        await recover(store, client)
        monkeypatch.setattr("kvstore.client.rpc.caller.WATCH_HOLD_S", 0)
        await client.put("k", "v")
        await client.get("k", serializable=True)
        monkeypatch.setattr("kvstore.client.rpc.caller.WATCH_HOLD_S", 600)
        await client.put("k", "v")

        store.has_leader = False
        with pytest.raises(ClientError):
            await client.caller.read(RANGE, pb.RangeRequest(key=b"k"), timeout_s=0.05)
        await client.get("k", serializable=True)
        store.has_leader, store.paths = True, []
        put = asyncio.create_task(client.put("k", "v"))
        await asyncio.sleep(0)
        await client.authenticate("user", "password")
        assert PUT.path not in store.paths
        await watch.cancel()
        await put
