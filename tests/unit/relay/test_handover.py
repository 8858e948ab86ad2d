"""A watch gets its events and progress responses while it moves from a history source to the live source."""

import pytest

from kvstore.client import WatchBatch
from kvstore.pb.etcdserverpb_pb2 import WatchRequest
from kvstore.relay import client_watch
from tests.unit.relay.watched_store import last_response, revisions, settle
from tests.unit.relay.watched_store import store as store


@pytest.fixture
async def stream(store, monkeypatch):
    """A stream whose watch has read the history up to revision 100. It stays there until allow_handover()."""
    monkeypatch.setattr(client_watch, "REJOIN_INTERVAL_S", 0)
    await store.connect()
    store.relay.pool.sources[0].has_events_from = lambda revision: False
    stream = await store.connect(start_revision=99)
    assert revisions(stream) == [99, 100]
    return stream


async def allow_handover(live):
    del live.has_events_from
    await settle()


@pytest.mark.parametrize("is_connected", [False, True])
@pytest.mark.parametrize("live_revision", [100, 105, 110])
async def test_a_watch_moves_unless_the_live_source_is_disconnected_and_behind(
    store, stream, is_connected, live_revision
):
    live, history = store.relay.pool.sources
    store.watches[0].is_connected = is_connected
    live._receive(WatchBatch(live_revision, []))
    history._receive(WatchBatch(105, []))
    await allow_handover(live)
    assert (stream.watches[0].source is live) == (is_connected or live_revision >= 105)


async def test_a_progress_request_is_answered_if_the_watch_moves_meanwhile(store, stream):
    live, history = store.relay.pool.sources
    history._receive(WatchBatch(105, []))  # Other keys have changed, which the live source has not learned.
    stream.message(WatchRequest(progress_request={}).SerializeToString())
    await settle()
    await allow_handover(live)
    assert stream.watches[0].source is live
    for source in (history, live):
        source._progress_answered.set()
        source.log.revision = 105
        await settle()
    assert (last_response(stream).watch_id, last_response(stream).header.revision) == (-1, 105)
