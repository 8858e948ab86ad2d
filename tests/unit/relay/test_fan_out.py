"""The relay's work for one client does not grow with the number of other clients or with their backlog."""

import asyncio

from kvstore.client import Event, KeyValue, WatchBatch
from kvstore.pb.etcdserverpb_pb2 import WatchCreateRequest, WatchRequest, WatchResponse
from kvstore.relay.namespace import Namespace
from kvstore.relay.source_pool import SourcePool
from kvstore.relay.upstream import Upstream
from kvstore.relay.watch_source import WatchSource
from kvstore.relay.watch_streams import RelayedStream, WatchRelay
from kvstore.shared.scheduler import STEP_ITEMS
from tests.support.fakes import FakeCall
from tests.support.fixtures.relay_client import Client


class FedClient(Client):
    """A client whose only watch yields the batches in `batches`."""

    def __init__(self, token):
        super().__init__(token)
        self.batches = asyncio.Queue()

    async def __anext__(self):
        return await self.batches.get()

    def put(self, key, revision):
        self.batches.put_nowait(
            WatchBatch(revision, [Event("PUT", KeyValue(key, b"", mod_revision=revision))])
        )


def revisions(call):
    return [event.kv.mod_revision for data in call.sent for event in WatchResponse.FromString(data).events]


async def test_a_burst_neither_multiplies_responses_nor_delays_another_watch():
    client = FedClient("")
    relay = WatchRelay(SourcePool(Upstream(lambda token: client), Namespace(b"")), 1 << 20)
    ranges = [(b"s/", b"s0")] * (4 * STEP_ITEMS) + [(b"s/lock", b"")]
    *routers, waiter = calls = [FakeCall({}) for _ in ranges]
    for call, (key, range_end) in zip(calls, ranges):
        request = WatchCreateRequest(key=key, range_end=range_end, start_revision=2)
        RelayedStream(relay, call).message(WatchRequest(create_request=request).SerializeToString())
    while not all(call.sent for call in calls):  # noqa: ASYNC110 - each iteration makes progress
        await asyncio.sleep(0)
    assert len(relay.pool.sources) == 1
    for revision in range(2, 22):
        client.put(b"s/web", revision)
    client.put(b"s/lock", 22)
    while not revisions(waiter):  # noqa: ASYNC110
        await asyncio.sleep(0)
    assert sum(len(call.sent) - 1 for call in routers) <= 3 * STEP_ITEMS
    for _ in range(10):
        await asyncio.sleep(0)
    assert all(revisions(call) == list(range(2, 23)) and len(call.sent) <= 3 for call in routers)
    for stream in list(relay.streams):
        stream.cancelled()
    await relay.pool.close()


async def test_a_new_watch_examines_only_the_sources_that_contain_its_key(monkeypatch):
    pool = SourcePool(Upstream(Client), Namespace(b""))
    hosts = [pool.open("", b"host/%d/" % number, b"host/%d0" % number) for number in range(200)]
    examined, covers = [], WatchSource.covers
    monkeypatch.setattr(
        WatchSource, "covers", lambda source, *keys: examined.append(source) or covers(source, *keys)
    )
    assert pool.find("", b"host/17/state", b"") is hosts[17]
    assert pool.find("", b"host/17/", b"host/18/") is None
    assert pool.find("another token", b"host/17/state", b"") is None
    assert examined == [hosts[17]] * 2
    await pool.close()
