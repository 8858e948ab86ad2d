"""A watch that has caught up gets its events and progress responses while it moves to the live source."""

import asyncio

import pytest

from kvstore.client import WatchBatch
from kvstore.pb.etcdserverpb_pb2 import WatchRequest
from kvstore.relay import client_watch
from tests.unit.relay.test_client_watch import last_response, revisions, settle, store  # noqa: F401


@pytest.fixture
async def stream(store, monkeypatch):  # noqa: F811
    """A stream whose watch has read the history up to revision 100, and looks for the live source in every step."""
    monkeypatch.setattr(client_watch, "REJOIN_INTERVAL_S", 0)
    opening = asyncio.create_task(store.connect(start_revision=99))
    while not store.watches:  # noqa: ASYNC110 - the fake has no event for it
        await asyncio.sleep(0)
    store.watches[0].is_connected = False
    return await opening


async def test_a_watch_leaves_the_history_only_for_a_connected_source(store, stream):  # noqa: F811
    live, _ = store.relay.pool.sources
    assert revisions(stream) == [99, 100] and stream.watches[0].source is not live
    store.watches[0].is_connected = True
    await settle()
    assert stream.watches[0].source is live


async def test_a_progress_request_is_answered_if_the_watch_moves_meanwhile(store, stream):  # noqa: F811
    live, history = store.relay.pool.sources
    history._receive(WatchBatch(105, []))  # Other keys have changed, which the live source has not learned.
    stream.message(WatchRequest(progress_request={}).SerializeToString())
    await settle()
    store.watches[0].is_connected = True
    await settle()
    assert stream.watches[0].source is live
    for source in (history, live):
        source._progress_answered.set()
        source.log.revision = 105
        await settle()
    assert (last_response(stream).watch_id, last_response(stream).header.revision) == (-1, 105)
