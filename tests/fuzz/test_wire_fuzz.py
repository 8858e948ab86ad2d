"""Fuzzes HTTP/2 connections.

Whatever bytes arrive, a connection either responds or fails with a ConnectionFault. It never raises another exception,
and stays within its limits. The same seed gives the same bytes. parsers.py covers mutations of valid conversations.
"""

from random import Random

import pytest

from kvstore.transport.wire import frames as h2
from tests.support.fixtures.wire_conversations import SMALL, close_connection, conversation, feed_in_pieces
from tests.unit.wire.invariants import check
from tests.unit.wire.peer import BATCHES, CHAT, ECHO, HOLD, Peer, framed


@pytest.mark.parametrize("seed", range(10))
def test_arbitrary_bytes_after_the_preface(seed):
    random = Random(seed)
    for _ in range(150):
        close_connection(feed_in_pieces(h2.PREFACE + random.randbytes(random.randrange(400)), random))


@pytest.mark.parametrize("seed", range(10))
def test_arbitrary_frames(seed):
    """Random bytes are hardly ever valid frames, so these are whole frames of random types, with random flags and
    payloads."""
    random = Random(seed)
    for _ in range(60):
        peer = Peer(SMALL, greet=False)
        parts = [h2.PREFACE]
        for _ in range(random.randrange(40)):
            kind, stream = random.randrange(11), random.choice((0, 0, 1, 3, 5, 7, 9))
            flags = random.choice((0, 1, 4, 5, 8, 12, 13, 0x20, 0x25))
            if kind == h2.HEADERS and random.random() < 0.7:
                payload = peer.head(random.choice((ECHO, HOLD, CHAT, BATCHES, "/no/such")))
            else:
                payload = random.choice(
                    (b"", b"\0\0\0\1", b"\0\4\0\0\0\1", framed(b"abc"), random.randbytes(8))
                )
            parts.append(h2.frame(kind, flags, stream, payload))
        close_connection(feed_in_pieces(b"".join(parts), random))


@pytest.mark.parametrize("seed", range(5))
def test_fragmentation_does_not_change_the_result(seed):
    """The output and the calls of the services do not depend on how the input is split, except window updates."""
    random = Random(seed)
    for _ in range(10):
        data = conversation(random)
        unfragmented = Peer(SMALL, greet=False)
        unfragmented.feed(data)
        expected = [frame for frame in unfragmented.take() if frame.kind != h2.WINDOW_UPDATE]
        fragmented = feed_in_pieces(data, random)
        assert [frame for frame in fragmented.received if frame.kind != h2.WINDOW_UPDATE][1:] == expected
        assert fragmented.service.ends == unfragmented.service.ends
        assert [message for _, message in fragmented.service.held] == [
            message for _, message in unfragmented.service.held
        ]
        for connection in (fragmented.connection, unfragmented.connection):
            check(connection)
