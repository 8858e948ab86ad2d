"""A connection moves to another process and back at any moment, and its client gets the same replies."""

import marshal
from random import Random

import pytest

from kvstore.rpc import UnaryMethod
from kvstore.transport.wire import frames as h2
from kvstore.transport.wire import handover
from kvstore.transport.wire.connection import Connection
from kvstore.transport.wire.frames import ConnectionFault
from kvstore.transport.wire.limits import Limits
from tests.unit.wire.peer import CHAT, ECHO, HOLD, Peer, framed

WINDOW = 100


class Moving(Peer):
    """The borrower serves Echo only, and answers when the test says so."""

    def __init__(self, limits=None):
        super().__init__(limits, window=WINDOW)
        self.limits, self.borrowed, self.moves = limits or Limits(), [], 0

    @property
    def is_lent(self):
        return self.connection.on_unwanted is not None

    def _keep(self, call, data):
        self.borrowed.append((call, data))

    def move(self):
        """Returns whether it could."""
        if self.is_lent and self.connection.held is None:
            self.connection.held = bytearray()
        self.take()
        has_others = any(stream.head.counts.path != ECHO for stream in self.connection.streams.values())
        if has_others or not handover.can_move(self.connection):
            return False
        was_lent, self.moves = self.is_lent, self.moves + 1
        state = marshal.loads(marshal.dumps(handover.export(self.connection)))
        methods = self.service.methods() if was_lent else {ECHO: UnaryMethod(self._keep)}
        self.connection = Connection(methods, self.limits, now=self.now, on_output=lambda: None)
        self.connection.on_unwanted = None if was_lent else lambda: None
        handover.restore(self.connection, state)
        self.feed(b"")
        return True

    def answer(self):
        call, data = self.borrowed.pop(0)
        call.reply(data)


@pytest.mark.parametrize("seed", range(40))
def test_each_call_is_answered_once_within_its_windows(seed):
    random, peer, sent, wire = Random(seed), Moving(), {}, b""
    for number in range(1, 120, 2):
        path, sent[number] = (
            random.choice((ECHO, ECHO, ECHO, CHAT)),
            random.randbytes(random.choice((3, 300))),
        )
        block = peer.head(path, trace=str(random.randrange(40)) * 50)  # entries of the table come and go
        if random.random() < 0.2:
            wire += h2.frame(h2.HEADERS, 0, number, block[:3]) + h2.frame(
                h2.CONTINUATION, h2.END_HEADERS, number, block[3:]
            )
        else:
            wire += h2.frame(h2.HEADERS, h2.END_HEADERS, number, block)
        wire += h2.frame(h2.DATA, h2.END_STREAM, number, framed(sent[number]))
        wire += h2.frame(h2.WINDOW_UPDATE, 0, number, h2.U32.pack(205))
    while wire or peer.is_lent or peer.connection.held is not None:
        size = random.randrange(200)
        peer.feed(wire[:size])
        wire = wire[size:]
        while peer.borrowed and random.random() < 0.6:
            peer.answer()
        if peer.connection.held is not None or random.random() < 0.3:
            peer.move()
    peer.take()
    data = dict.fromkeys(sent, b"")
    for frame in peer.received:
        if frame.kind == h2.DATA:
            data[frame.stream] += frame.payload
    assert data == {number: framed(message) for number, message in sent.items()}
    ends = [
        frame.stream for frame in peer.received if frame.kind == h2.HEADERS and frame.flags & h2.END_STREAM
    ]
    assert sorted(ends) == list(sent)
    assert peer.connection.sender.window == h2.DEFAULT_WINDOW - sum(map(len, data.values()))
    assert [frame.flags for frame in peer.received if frame.kind == h2.SETTINGS] == [0, h2.ACK]
    assert peer.moves >= 2


def test_a_call_that_is_made_again_keeps_its_deadline():
    peer = Moving()
    peer.move()
    peer.feed(peer.request(1, grpc_timeout="2S"))
    deadline = peer.connection.next_deadline
    peer.now += 1
    peer.service.methods = lambda: {ECHO: UnaryMethod(lambda call, data: None)}
    assert peer.move()
    assert peer.connection.next_deadline == deadline


def test_a_reply_that_has_begun_is_sent_to_its_end_first():
    peer = Moving()
    peer.move()
    peer.feed(peer.request(1, message=b"x" * 2 * WINDOW))
    peer.answer()
    peer.feed(peer.request(3, HOLD))
    assert not peer.move()
    peer.send(h2.WINDOW_UPDATE, 0, 1, h2.U32.pack(2 * WINDOW))
    assert peer.move()
    assert len(peer.service.held) == 1


def test_held_calls_have_a_bound():
    peer = Moving(Limits(partial_bytes=1000))
    peer.move()
    with pytest.raises(ConnectionFault, match="behind an unread reply"):
        peer.feed(peer.request(1, HOLD, b"x" * 1000))


def test_a_long_call_does_not_begin_again():
    peer = Moving()
    peer.feed(peer.request(1, HOLD) + peer.request(3, HOLD))
    assert not handover.can_move(peer.connection, after=1)
    peer.service.held[0][0].reply(b"")
    peer.take()
    assert handover.can_move(peer.connection, after=1)
