"""kvstore/transport/wire/sender.py: the call interface of kvstore/rpc.py, before and after a call has ended."""

import pytest

from kvstore.rpc import Status
from kvstore.shared.author import author
from kvstore.shared.meters import Usages
from kvstore.transport.wire import frames as h2
from kvstore.transport.wire.headers import CLOCK_LAG_S
from tests.unit.wire.peer import CHAT, HOLD, Peer, framed


def unary_call(peer, **extra):
    peer.call(1, b"x", HOLD, **extra)
    return peer.service.held[-1][0]


def streaming_call(peer, **extra):
    peer.open(1, CHAT, **extra)
    return peer.service.chats[-1].call


@pytest.mark.parametrize("start_call", [unary_call, streaming_call])
def test_metadata_and_deadline(start_call):
    call = start_call(peer := Peer(), note="n", grpc_timeout="1500m")
    assert call.metadata["note"] == "n"
    assert call.deadline == pytest.approx(peer.now + 1.5 + CLOCK_LAG_S)
    assert start_call(Peer()).deadline is None


ENDINGS = {
    "reset": lambda peer, call: peer.send(h2.RST_STREAM, 0, 1, h2.U32.pack(h2.CANCEL)),
    "deadline": lambda peer, call: peer.connection.check_deadlines(peer.now + 2),
    "lost": lambda peer, call: [peer.connection.lost() for _ in "12"],
}
for_each_ending = pytest.mark.parametrize("end", ENDINGS.values(), ids=ENDINGS)


@pytest.mark.parametrize("start_call", [unary_call, streaming_call])
@for_each_ending
def test_ended_call_ignores_everything(peer, start_call, end):
    call = start_call(peer, grpc_timeout="1S")
    assert not call.cancelled
    end(peer, call)
    peer.take()
    assert call.cancelled and peer.service.ends == ["cancelled"] * (start_call is streaming_call)
    (call.reply if start_call is unary_call else call.send)(b"late")
    (call.fail if start_call is unary_call else call.finish)(Status.ABORTED, "later")
    assert peer.take() == []


def test_nothing_is_sent_after_finish():
    """This also holds while the trailers wait behind queued messages."""
    peer = Peer(window=0)
    call = streaming_call(peer)
    call.send(b"first")
    call.finish(Status.ABORTED, "the end")
    call.send(b"second")
    call.finish(Status.OK, "")
    assert not call.cancelled
    peer.take()
    peer.send(h2.WINDOW_UPDATE, 0, 1, h2.U32.pack(100))
    data, headers = peer.replies()[1]
    assert (data, headers["grpc-status"], headers["grpc-message"]) == (framed(b"first"), "10", "the end")
    assert call.cancelled and peer.service.ends == []


@for_each_ending
def test_cancelled_is_not_called_after_finish(end):
    """rpc.StreamHandler promises no cancelled() after finish(), even while the trailers wait for a window."""
    peer = Peer(window=10)
    call = streaming_call(peer, grpc_timeout="1S")
    call.send(b"q" * 300)
    call.finish()
    end(peer, call)
    assert peer.service.ends == []
    assert peer.connection.is_idle


@pytest.mark.parametrize("end", ["deadline", "lost"])
def test_streams_that_finish_one_another_end_once(peer, end):
    """A service may hold several calls of one connection and finish them together."""
    for number in (1, 3):
        peer.open(number, CHAT, grpc_timeout="1S")
    first, second = peer.service.chats
    first.on_cancel, second.on_cancel = second.call.finish, first.call.finish
    ENDINGS[end](peer, first)
    trailers = [frame.stream for frame in peer.take() if frame.kind == h2.HEADERS]
    assert len(trailers) == len(set(trailers))
    assert peer.service.ends == ["cancelled"]
    assert peer.connection.is_idle


def test_the_drained_callback_may_send_messages():
    peer = Peer(window=10)
    call = streaming_call(peer)
    peer.service.chats[0].on_drain = lambda: call.send(b"more")
    call.send(b"a" * 10)
    assert call.buffered_bytes == 5
    for _ in range(3):
        peer.send(h2.WINDOW_UPDATE, 0, 1, h2.U32.pack(8))
    assert peer.service.ends.count("drained") == 3
    data, _ = peer.replies()[1]
    assert (framed(b"a" * 10) + framed(b"more") * 3).startswith(data)
    assert len(data) == 10 + 3 * 8


def test_users_of_one_connection_are_distinguished():
    """A relay sends the calls of many users, named and anonymous, over one connection."""
    call = streaming_call(peer := Peer())
    peer.connection.common_name, peer.connection.usage = "relay", Usages().of("10.0.0.1")
    for user in ("", "ann", "", "bob", ""):
        assert call.author(user) == author("10.0.0.1", user, "relay", CHAT)
