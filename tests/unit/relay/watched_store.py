"""A gRPC proxy's watch service in front of a fake store."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from kvstore.client import Event, KeyValue, WatchBatch
from kvstore.pb.etcdserverpb_pb2 import (
    WatchCreateRequest,
    WatchRequest,
    WatchResponse,
)
from kvstore.relay.namespace import Namespace
from kvstore.relay.source_pool import SourcePool
from kvstore.relay.upstream import Upstream
from kvstore.relay.watch_streams import RelayedStream, WatchRelay
from tests.support.fakes import FakeCall
from tests.support.fixtures.relay_client import Client

VALUE = bytes(100_000)


async def settle():
    for _ in range(200):
        await asyncio.sleep(0)


class Store(Client):
    """A fake client of a store in which every revision has changed the key a/1."""

    def __init__(self):
        super().__init__("")
        self.revision, self.events_read, self.progress_requests = 100, 0, 0
        self.watches, self.rejection = [], None
        self.caller.read = AsyncMock()  # the check of a token and its permission
        self.relay = WatchRelay(SourcePool(Upstream(lambda token: self), Namespace(b"")), 1 << 20)

    def watch(self, key, start_revision, **options):
        self.watches.append(UpstreamWatch(self, start_revision or self.revision + 1))
        return self.watches[-1]

    async def connect(self, agent="", **fields):
        stream = RelayedStream(self.relay, FakeCall({"token": "t", "user-agent": agent}))
        request = WatchCreateRequest(**{"key": b"a/", "range_end": b"a0", "start_revision": 101} | fields)
        stream.message(WatchRequest(create_request=request).SerializeToString())
        await settle()
        return stream


class UpstreamWatch(Client):
    def __init__(self, store, start_revision):
        super().__init__("")
        self.store, self.revision, self.failure = store, start_revision - 1, None

    async def created(self):
        if self.store.rejection:
            raise self.store.rejection
        return self.store.revision

    async def __anext__(self):
        await asyncio.sleep(0)
        while not self.failure and self.revision == self.store.revision:  # noqa: ASYNC110 - settle() drives it
            await asyncio.sleep(0)
        if self.failure:
            raise self.failure
        self.revision += 1
        self.store.events_read += 1
        return WatchBatch(self.revision, [Event("PUT", KeyValue(b"a/1", VALUE, mod_revision=self.revision))])

    async def request_progress(self):
        self.store.progress_requests += 1

    async def _drop_stream(self):
        pass


@pytest.fixture
async def store():
    yield (store := Store())
    for stream in list(store.relay.streams):
        stream.cancelled()
    await settle()
    assert not any(source.subscribers or source.hub.watcher_count for source in store.relay.pool.sources)
    await store.relay.pool.close()


def last_response(stream):
    return WatchResponse.FromString(stream.call.sent[-1])


def revisions(stream):
    return [
        event.kv.mod_revision for data in stream.call.sent for event in WatchResponse.FromString(data).events
    ]
