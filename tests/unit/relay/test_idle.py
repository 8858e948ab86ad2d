"""The relay closes streams, watches and connections to the cluster when no client uses them any more."""

import asyncio

from kvstore.client import ClientClosed
from kvstore.pb.etcdserverpb_pb2 import RangeRequest
from kvstore.relay.forwarding import Forwarder
from kvstore.relay.lease_renewals import LeaseRenewals
from kvstore.relay.namespace import Namespace
from kvstore.relay.range_reads import CACHED_AFTER, RangeReads
from kvstore.relay.source_pool import SourcePool
from kvstore.relay.upstream import IDLE_S, Upstream
from tests.support.fakes import FakeCall
from tests.support.fixtures.relay_client import Client

TOKEN = "t"
READ = RangeRequest(key=b"a", range_end=b"b", serializable=True).SerializeToString()


def call():
    return FakeCall({"token": TOKEN})


class Clients(dict):
    """A client factory that keeps one fake client per token."""

    def __call__(self, token):
        return self.setdefault(token, Client(token))


async def test_the_end_of_a_watch_leaves_the_renewals_of_its_client_open():
    clients = Clients()
    upstream = Upstream(clients)
    watches, renewals = SourcePool(upstream, Namespace(b"")), LeaseRenewals(upstream)
    renewal_stream = renewals.open(call())
    watches.open(TOKEN, b"a", b"")
    for now in (0, IDLE_S + 1):
        await watches.close_idle(now)
        await renewals.close_idle(now)
    assert not watches.sources
    assert clients[TOKEN].is_open
    renewal_stream.cancelled()
    for now in (0, IDLE_S + 1):
        await renewals.close_idle(now)
    assert not clients[TOKEN].is_open
    await upstream.close()


async def test_a_renewing_client_counts_until_its_stream_ends_for_any_reason():
    renewals = LeaseRenewals(Upstream(Clients()))
    cancelled, malformed, refused = (renewals.open(call()) for _ in range(3))
    assert renewals.client_count == 3
    cancelled.cancelled()
    malformed.message(b"\xff")
    refused.fail(ClientClosed("refused"))
    assert renewals.client_count == 0
    await renewals.close()


async def test_an_unused_range_is_evicted_from_the_cache():
    upstream = Upstream(Clients())
    watches = SourcePool(upstream, Namespace(b""))
    reads = RangeReads(Forwarder(upstream, Namespace(b"")), watches)
    for _ in range(CACHED_AFTER):
        reads.range(call(), READ)
    (cache,) = reads.caches
    for _ in range(10):  # let the event loop load the cache
        await asyncio.sleep(0)
    assert cache.is_complete
    await watches.close_idle(0)
    await watches.close_idle(IDLE_S + 1)
    assert not watches.sources
