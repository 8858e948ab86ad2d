"""A watch delivers each event exactly once, and in complete revisions, wherever its stream breaks."""

import random

import pytest

from kvstore.client.watch_state import WatchState
from kvstore.pb import etcdserverpb_pb2 as pb


def responses(history, start_revision, rng):
    """Yields the responses of one stream, which sends the (revision, key) pairs in fragments of random sizes."""
    header = {"revision": history[-1][0]}
    yield pb.WatchResponse(header=header, created=True)
    unsent = [{"kv": {"mod_revision": at, "key": key}} for at, key in history if at >= start_revision]
    while unsent:
        size = rng.randint(1, 4)
        events, unsent = unsent[:size], unsent[size:]
        yield pb.WatchResponse(header=header, events=events, fragment=bool(unsent))


@pytest.mark.parametrize("is_raw", [False, True])
@pytest.mark.parametrize("seed", range(10))
def test_reconnections_between_fragments_lose_and_repeat_no_event(seed, is_raw):
    rng = random.Random(seed)
    history = [(at, b"%d" % key) for at in range(2, 30) for key in range(rng.randint(1, 5))]
    state, delivered = WatchState(pb.WatchCreateRequest(start_revision=2), is_raw), []
    for break_probability in (*[0.3] * 10, 0):
        for response in responses(history, state.create_request().create_request.start_revision, rng):
            for batch in state.feed(response).batches:
                events = batch.response.events if is_raw else batch.events
                delivered += [(event.kv.mod_revision, event.kv.key) for event in events]
                assert delivered == [(at, key) for at, key in history if at <= batch.revision]
            if rng.random() < break_probability:
                break
    assert delivered == history
