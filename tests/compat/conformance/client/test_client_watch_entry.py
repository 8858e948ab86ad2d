"""Entering a watch's block neither raises nor hangs if the store cannot confirm the watch, and the block's requests
first give the watch a starting point."""

import asyncio
import contextlib
import random

import pytest

from kvstore.client import Client, Unreachable, WatchCanceled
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
    """A fake store in which each put is one revision. It confirms a watch only when confirm() is called."""

    def __init__(self):
        self.revision, self.paths = 5, []
        self.start_revisions, self.unconfirmed, self.confirmed = [], [], []
        self.rejections = {}  # the status and text with which a read of a key fails

    async def script(self, peer):
        await peer.greet()
        while True:
            self.answer(peer, *await peer.request())

    def answer(self, peer, stream, fields, data):
        path = fields[":path"]
        self.paths.append(path)
        if path == WATCH.path:
            start_revision = pb.WatchRequest.FromString(data[5:]).create_request.start_revision
            self.start_revisions.append(start_revision)
            self.unconfirmed.append((peer, stream, start_revision))
            return
        if path == RANGE.path and (key := pb.RangeRequest.FromString(data[5:]).key) in self.rejections:
            peer.refuse(stream, *self.rejections[key])
            return
        if path == RANGE.path and (revision := pb.RangeRequest.FromString(data[5:]).revision):
            peer.answer(stream, pb.RangeResponse(kvs=[{"mod_revision": revision}]).SerializeToString())
            return
        if path == PUT.path:
            self.change()
        response = pb.LeaseKeepAliveResponse(header=pb.ResponseHeader(revision=self.revision), TTL=9)
        peer.answer(stream, response.SerializeToString())

    def change(self):
        self.revision += 1
        for peer, stream in self.confirmed:
            self._send_event(peer, stream, self.revision)

    def confirm(self):
        while self.unconfirmed:
            peer, stream, start_revision = self.unconfirmed.pop()
            header = pb.ResponseHeader(revision=self.revision)
            peer.head(stream)
            peer.message(stream, pb.WatchResponse(header=header, created=True).SerializeToString())
            for revision in range(start_revision or self.revision + 1, self.revision + 1):
                self._send_event(peer, stream, revision)
            self.confirmed.append((peer, stream))

    def _send_event(self, peer, stream, revision):
        response = pb.WatchResponse(header=pb.ResponseHeader(revision=self.revision))
        response.events.add().kv.mod_revision = revision
        peer.message(stream, response.SerializeToString())

    async def confirm_until(self, awaitable):
        task = asyncio.ensure_future(awaitable)
        await until(lambda: self.confirm() or task.done())
        return task.result()


@pytest.fixture
async def store(monkeypatch):
    monkeypatch.setattr("kvstore.client.watch._ENTRY_WAIT_S", 0.01)
    store = Store()
    async with serving(store.script) as server:
        store.endpoint = server.endpoint
        yield store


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
async def test_an_unconfirmed_watch_starts_before_the_first_request(store, request_of):
    async with Client(store.endpoint, timeout_s=60) as client, client.watch("k") as watch:
        await until(lambda: store.unconfirmed)
        await request_of(client)
        await request_of(client)
        assert store.paths[:2] == [WATCH.path, RANGE.path] and len(store.paths) == 4
        store.change()
        assert await store.confirm_until(watch.created()) == 5
        assert (await watch.next(10)).revision == 6
        assert store.start_revisions == [0, 6]


@pytest.mark.parametrize("wait_for_endpoints", [True, False])
async def test_a_watch_that_was_entered_during_an_outage_gets_the_blocks_write(wait_for_endpoints):
    store, is_up = Store(), False

    async def script(peer):
        if is_up:
            await store.script(peer)

    async with (
        serving(script) as server,
        Client(server.endpoint, wait_for_endpoints=wait_for_endpoints) as client,
        client.watch("k") as watch,
    ):
        is_up = True
        await client.caller.reach(20)
        await client.put("k", "v")
        # The watch connects without being read. A compaction could otherwise remove its events.
        await until(lambda: store.confirm() or watch.is_connected)
        assert (await watch.next(10)).revision == 6


async def test_a_confirmed_watch_costs_no_request(store):
    async with Client(store.endpoint) as client, client.watch("k") as watch:
        await store.confirm_until(watch.created())
        await client.put("k", "v")
        assert store.paths == [WATCH.path, PUT.path]


async def test_other_requests_and_canceled_watches_cost_no_request(store):
    async with Client(store.endpoint, timeout_s=60) as client:
        async with client.watch("k"):
            await client.authenticate("user", "password")
            await client.lease_keep_alive_once(1)
            await client.get("k", serializable=True)
        await client.put("k", "v")
        assert AUTHENTICATE.path in store.paths and store.paths.count(RANGE.path) == 1


async def test_a_forbidden_watch_affects_neither_requests_nor_other_watches(store):
    keys = [f"forbidden/{number}".encode() for number in range(5)]
    store.rejections = dict.fromkeys(keys, (7, "etcdserver: permission denied"))
    async with Client(store.endpoint, timeout_s=60) as client, contextlib.AsyncExitStack() as stack:
        watches = [await stack.enter_async_context(client.watch(key)) for key in (*keys, "k")]
        await client.put("k", "v")
        assert watches[-1].next_revision == 6 and not client.caller.starting_watches


async def test_a_write_is_not_sent_while_the_revision_cannot_be_read(store):
    store.rejections = {b"k": (14, "etcdserver: no leader")}
    async with Client(store.endpoint, timeout_s=60) as client, client.watch("k") as watch:
        put = asyncio.create_task(client.put("k", "v"))
        await until(lambda: store.paths.count(RANGE.path) > 1)
        assert PUT.path not in store.paths
        store.rejections.clear()
        await put
        assert watch.next_revision == 6


@pytest.mark.parametrize("seed", range(25))
async def test_a_watch_delivers_each_change_from_the_first_request_on(store, seed):
    """Confirmations, other clients' writes and lost connections happen in any order around the block's writes."""
    choices = random.Random(seed)

    async def disturb():
        for _ in range(choices.randrange(4)):
            action = choices.choice(["confirm", "change", "end streams"])
            if action == "confirm":
                store.confirm()
            elif action == "change":
                store.change()
            else:
                while store.confirmed:
                    peer, stream = store.confirmed.pop()
                    peer.end(stream)
            await asyncio.sleep(choices.choice([0, 0.002]))

    async with Client(store.endpoint, timeout_s=60) as client, client.watch("k") as watch:
        await disturb()
        *writes, _ = await asyncio.gather(client.put("k", "v"), client.put("k", "v"), disturb())
        await disturb()
        delivered = []
        while delivered[-1:] != [store.revision]:
            delivered.append((await store.confirm_until(watch.next())).revision)
        assert delivered == list(range(await watch.created() + 1, store.revision + 1))
        assert delivered[0] <= min(write.header.revision for write in writes)
