"""Incomplete requests of all connections share one memory limit."""

from random import Random

import pytest

from kvstore import errors
from kvstore.transport.wire import frames as h2
from kvstore.transport.wire.call_metrics import CallMetrics
from kvstore.transport.wire.connection import TOO_MANY_REQUESTS
from kvstore.transport.wire.limits import Limits
from tests.unit.wire.peer import HOLD, Peer, framed

LIMIT, SIZE, FRAME = 500_000, 200_000, h2.MAX_FRAME_BYTES


@pytest.mark.parametrize("seed", range(10))
def test_concurrent_uploads_stay_within_the_limit_and_some_finish(seed):
    random, metrics, data = Random(seed), CallMetrics(), framed(bytes(SIZE))
    peers = [Peer(Limits(partial_bytes_of_all=LIMIT), call_metrics=metrics) for _ in range(12)]
    sent_bytes = dict.fromkeys(peers, 0)
    for peer in peers:
        peer.open(1, HOLD)
    while sent_bytes:
        peer = random.choice(list(sent_bytes))
        start, sent_bytes[peer] = sent_bytes[peer], sent_bytes[peer] + FRAME
        is_last = sent_bytes[peer] >= len(data)
        peer.send(h2.DATA, h2.END_STREAM if is_last else 0, 1, data[start : start + FRAME])
        if is_last:
            del sent_bytes[peer]
        elif random.random() < 0.02:
            peer.connection.abandon()
            del sent_bytes[peer]
        assert metrics.partial_bytes <= LIMIT + SIZE + len(peers) * 2 * FRAME
    assert metrics.partial_bytes == 0
    assert 2 <= sum(len(peer.service.held) for peer in peers) < len(peers)


def test_the_rejection_has_the_text_that_clients_retry():
    assert errors.TooManyRequests.text == TOO_MANY_REQUESTS
