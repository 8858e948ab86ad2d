"""kvstore/transport/wire/connection.py: calls, flow control, and how streams end. test_rules.py covers the protocol's
rules, and test_costs.py covers the resource limits.
"""

import gzip

import pytest

from kvstore.rpc import Status
from kvstore.transport.wire import frames as h2
from kvstore.transport.wire.frames import ConnectionFault
from kvstore.transport.wire.limits import Limits
from tests.unit.wire.invariants import check
from tests.unit.wire.peer import BATCHES, CHAT, ECHO, HOLD, Frame, Peer, framed


def test_first_settings():
    limits = Limits(max_concurrent_streams=7, stream_window_bytes=70_000, header_list_bytes=9_000)
    settings, window = Peer(limits, greet=False).greeting
    assert dict(h2.SETTING.iter_unpack(settings.payload)) == {
        h2.MAX_CONCURRENT_STREAMS: 7,
        h2.INITIAL_WINDOW_SIZE: 70_000,
        h2.MAX_HEADER_LIST_SIZE: 9_000,
    }
    assert h2.U32.unpack(window.payload)[0] == limits.connection_window_bytes - h2.DEFAULT_WINDOW


def test_settings_and_pings_are_answered():
    peer = Peer(greet=False)
    peer.feed(h2.PREFACE + h2.frame(h2.SETTINGS, 0, 0, h2.SETTING.pack(99, 1)))
    peer.send(h2.PING, 0, 0, b"12345678")
    assert peer.take() == [Frame(h2.SETTINGS, h2.ACK, 0, b""), Frame(h2.PING, h2.ACK, 0, b"12345678")]
    peer.send(h2.SETTINGS, h2.ACK, 0)
    peer.send(h2.PING, h2.ACK, 0, b"12345678")
    assert peer.take() == []


def test_streams_share_a_ping_until_its_response():
    peer, responses = Peer(), []
    connection = peer.connection
    for _ in range(2):
        for number in (1, 3, 3):
            connection.control_frames.ping(connection, number, lambda number=number: responses.append(number))
        (ping,) = peer.take()
        assert ping.kind == h2.PING and not responses
        peer.send(h2.PING, h2.ACK, 0, ping.payload)
        assert responses == [1, 3]
        responses.clear()


def test_continuation_priority_and_padding(peer):
    block = peer.head()
    peer.send(h2.HEADERS, h2.PADDED | h2.PRIORITY_FLAG, 1, b"\x03" + b"\0" * 5 + block[:4] + b"\0" * 3)
    peer.send(h2.CONTINUATION, 0, 1, block[4:9])
    peer.send(h2.CONTINUATION, h2.END_HEADERS, 1, block[9:])
    peer.send(h2.DATA, h2.END_STREAM | h2.PADDED, 1, b"\x02" + framed(b"x") + b"\0\0")
    assert peer.replies()[1][0] == framed(b"x")


def test_an_invalid_request_is_rejected_before_it_reaches_the_service(peer):
    """test_headers.py covers each reason for a rejection."""
    peer.open(1, grpc_timeout="soon")
    head, end = peer.take()
    headers = peer.headers_of(head)
    assert head.flags == h2.END_HEADERS | h2.END_STREAM  # trailers only
    assert (headers["grpc-status"], headers[":status"]) == ("13", "200")
    assert headers["grpc-message"] == "malformed grpc-timeout"
    assert end == Frame(h2.RST_STREAM, 0, 1, h2.U32.pack(h2.NO_ERROR))  # the client need not send the rest
    peer.send(h2.DATA, h2.END_STREAM, 1, framed(b"x"))  # the rest may already have been in flight
    peer.call(3, b"y")
    assert peer.replies()[3][0] == framed(b"y")  # the connection remains usable
    peer.send(h2.HEADERS, h2.END_HEADERS | h2.END_STREAM, 5, peer.head(grpc_timeout="soon"))
    assert len(peer.take()) == 1  # the request is complete, so the stream is not reset


@pytest.mark.parametrize(
    ("payload", "status"),
    [
        (b"", "13"),  # no message
        (framed(b"a") + framed(b"b"), "13"),  # two messages
        (framed(b"abc")[:-1], "13"),  # a truncated message
        (b"\0\xff\xff\xff\xff", "8"),  # a message that is too large
    ],
)
def test_unary_call_without_exactly_one_message_fails(peer, payload, status):
    peer.open(1)
    peer.send(h2.DATA, h2.END_STREAM, 1, payload)
    assert peer.replies()[1][1]["grpc-status"] == status
    peer.call(3, b"next")
    assert peer.replies()[3][0] == framed(b"next")


# Flow control


def test_connection_window_is_updated_in_large_steps(peer):
    """Padding and DATA frames of closed streams also consume the window."""
    peer.call(1, b"closed by its answer")
    peer.take()
    # The first message takes 25 bytes. The 105th frame of 10,000 bytes brings the total above 1 MiB.
    for _ in range(150):
        peer.send(h2.DATA, h2.PADDED, 1, b"\xff" + b"d" * 9_999)
    update = Frame(h2.WINDOW_UPDATE, 0, 0, h2.U32.pack(25 + 105 * 10_000))
    assert peer.take() == [update]


def test_frames_are_as_large_as_the_peer_allows(peer):
    settings = h2.SETTING.pack(h2.INITIAL_WINDOW_SIZE, 1 << 20) + h2.SETTING.pack(h2.MAX_FRAME_SIZE, 20_000)
    peer.send(h2.SETTINGS, 0, 0, settings)
    peer.call(1, b"x" * 50_000)
    sizes = [len(frame.payload) for frame in peer.take() if frame.kind == h2.DATA]
    assert sizes == [20_000, 20_000, 10_005]
    peer = Peer()
    peer.call(1, b"x" * 50_000)
    assert max(len(frame.payload) for frame in peer.take()) == h2.MAX_FRAME_BYTES


def test_on_output_is_called_once(peer):
    """on_output is not called within receive(), after which the protocol checks for output itself."""
    for stream_id in (1, 3, 5):
        peer.call(stream_id, b"x", HOLD)
    assert peer.outputs == 0
    for call, _ in peer.service.held[:2]:
        call.reply(b"y")
    assert peer.outputs == 1
    peer.take()
    peer.service.held[2][0].fail(Status.ABORTED, "")
    assert peer.outputs == 2


# Ending streams and connections


@pytest.mark.parametrize("path", [HOLD, CHAT])
@pytest.mark.parametrize("timeout", ["0n", "0m", "0S"])
def test_a_call_with_an_expired_deadline_is_not_executed(peer, path, timeout):
    """etcd's Go client resends a timed-out write to the next member, which must not execute it."""
    for stream_id in (1, 3):  # the second request uses cached headers
        peer.call(stream_id, b"", path, grpc_timeout=timeout)
        assert peer.replies()[stream_id][1]["grpc-status"] == "4"
    assert peer.service.held == [] and peer.service.chats == []
    assert peer.connection.is_idle


def test_reaching_a_limit_while_closing_cancels_no_call_twice():
    """Canceling the first call makes the third call exceed the limit of queued bytes."""
    peer = Peer(Limits(queued_bytes=1000), window=0)
    for stream_id in (1, 3, 5):
        peer.open(stream_id, CHAT)
    chats = peer.service.chats
    chats[0].on_cancel = lambda: chats[2].call.send(b"x" * 2000)
    peer.connection.lost()
    assert peer.service.ends == ["cancelled"] * 3
    assert peer.connection.is_idle


def test_request_with_trailers(peer):
    """RFC 9113 8.1 allows a second header block with END_STREAM, and some clients send one."""
    peer.open(1)
    peer.send(h2.DATA, 0, 1, framed(b"x"))
    peer.send(h2.HEADERS, h2.END_HEADERS | h2.END_STREAM, 1, peer.encoder.encode([("note", "last")]))
    assert peer.replies()[1][0] == framed(b"x")


def test_unary_call_without_data(peer):
    headers_only = h2.END_HEADERS | h2.END_STREAM
    peer.send(h2.HEADERS, headers_only, 1, peer.head(ECHO))
    assert peer.replies()[1][1]["grpc-status"] == "13"
    peer.send(h2.HEADERS, headers_only, 3, peer.head(CHAT))
    assert peer.service.ends == ["half closed"]
    assert peer.replies()[3][1]["grpc-status"] == "0"


@pytest.mark.parametrize("by_client", [False, True])
def test_graceful_close(peer, by_client):
    peer.call(1, b"x", HOLD)
    if by_client:
        peer.send(h2.GOAWAY, 0, 0, h2.U32.pack(0) + h2.U32.pack(h2.NO_ERROR))
    else:
        peer.connection.begin_close()
        assert peer.take() == [Frame(h2.GOAWAY, 0, 0, h2.U32.pack(1) + h2.U32.pack(h2.NO_ERROR))]
    peer.call(3, b"y")
    assert peer.take() == [Frame(h2.RST_STREAM, 0, 3, h2.U32.pack(h2.REFUSED_STREAM))]
    peer.service.held[0][0].reply(b"done")
    assert peer.replies()[1][0] == framed(b"done")
    assert peer.connection.is_idle


def test_header_blocks_of_refused_streams_are_decoded():
    """These blocks change the dynamic table like any other header block (RFC 9113 4.3)."""
    peer = Peer(Limits(max_concurrent_streams=1))
    peer.call(1, b"x", HOLD)
    peer.call(3, b"x", HOLD, note="fresh")  # rejected, but adds "note" to the table
    peer.service.held[0][0].reply(b"")
    peer.call(5, b"x", HOLD, note="fresh")
    assert peer.service.held[1][0].metadata["note"] == "fresh"


# Frames that can follow a stream's headers or messages. The fast paths leave every unusual case to the general path.
FOLLOWING_FRAMES = {
    "usual": lambda number: h2.frame(h2.DATA, h2.END_STREAM, number, framed(b"hello")),
    "an empty end": lambda number: (
        h2.frame(h2.DATA, 0, number, framed(b"hello")) + h2.frame(h2.DATA, h2.END_STREAM, number)
    ),
    "in two frames": lambda number: (
        h2.frame(h2.DATA, 0, number, framed(b"abc")[:6]) + h2.frame(h2.DATA, 0, number, b"bc" + framed(b"d"))
    ),
    "two in one": lambda number: h2.frame(h2.DATA, 0, number, framed(b"abc") + framed(b"def")),
    "padded": lambda number: h2.frame(h2.DATA, h2.PADDED, number, b"\x02" + framed(b"x") + b"\0\0"),
    "compressed": lambda number: h2.frame(h2.DATA, 0, number, framed(gzip.compress(b"x", mtime=0), 1)),
    "truncated": lambda number: h2.frame(h2.DATA, h2.END_STREAM, number, framed(b"hello")[:7]),
    "too long": lambda number: h2.frame(h2.DATA, h2.END_STREAM, number, framed(b"hello") + b"more"),
    "no prefix": lambda number: h2.frame(h2.DATA, h2.END_STREAM, number, b"\0\0"),
    "too large": lambda number: h2.frame(h2.DATA, 0, number, framed(bytes(1_001))),
    "too large, after a part": lambda number: (
        h2.frame(h2.DATA, 0, number, framed(b"abc")[:6]) + h2.frame(h2.DATA, 0, number, b"bc" + b"\0\xff" * 5)
    ),
    "another stream": lambda number: h2.frame(h2.DATA, h2.END_STREAM, number + 2, framed(b"hello")),
    "reset": lambda number: (
        h2.frame(h2.RST_STREAM, 0, number, h2.U32.pack(8)) + FOLLOWING_FRAMES["usual"](number)
    ),
    "after a ping": lambda number: h2.frame(h2.PING, 0, 0, b"12345678") + FOLLOWING_FRAMES["usual"](number),
}


def outcome_of(peer, pieces):
    """Feeds the bytes, and returns the fault, the responses, the stream endings and the unacknowledged bytes."""
    fault = ""
    try:
        for piece in pieces:
            peer.feed(piece)
    except ConnectionFault as problem:
        fault = problem.reason
    check(peer.connection)
    return fault, peer.replies(), peer.service.ends, peer.connection.unacknowledged_bytes


@pytest.mark.parametrize("following", FOLLOWING_FRAMES.values(), ids=FOLLOWING_FRAMES)
def test_fast_path_equals_the_general_path(following):
    """Ordinary headers and a request that arrive in one buffer take a fast path."""
    outcomes = []
    for in_pieces in (False, True):
        peer = Peer(Limits(max_message_bytes=1_000))
        for stream_id in (1, 3):  # the first request fills the table, and the second caches the header block
            peer.call(stream_id, b"x")
        peer.take()
        assert len(peer.connection.heads.seen) == 1
        pieces = [h2.frame(h2.HEADERS, h2.END_HEADERS, 5, peer.head()), following(5)]
        outcomes.append(outcome_of(peer, pieces if in_pieces else [b"".join(pieces)]))
    assert outcomes[0] == outcomes[1]


@pytest.mark.parametrize("following", FOLLOWING_FRAMES.values(), ids=FOLLOWING_FRAMES)
def test_batched_messages_equal_the_general_path(following):
    messages = [h2.frame(h2.DATA, 0, 1, framed(b"%d" % stream_id)) for stream_id in range(95, 105)]
    pieces = [*messages, following(1), *messages[:3]]
    batch_peer, single_message_peer = (Peer(Limits(max_message_bytes=1_000)) for _ in range(2))
    batch_peer.open(1, BATCHES, grpc_encoding="gzip")
    single_message_peer.open(1, CHAT, grpc_encoding="gzip")
    assert outcome_of(batch_peer, [b"".join(pieces)]) == outcome_of(single_message_peer, pieces)
    assert batch_peer.service.batch_sizes[0] >= len(messages)


def test_no_fast_path_with_an_even_stream_id_or_too_many_streams():
    peer = Peer(Limits(max_concurrent_streams=1))
    for stream_id in (1, 3, 5):
        peer.call(stream_id, b"x", HOLD)  # one stays open, the others are refused
    refused = h2.U32.pack(h2.REFUSED_STREAM)
    assert peer.take() == [Frame(h2.RST_STREAM, 0, stream_id, refused) for stream_id in (3, 5)]
    with pytest.raises(ConnectionFault, match="odd streams"):
        peer.call(6, b"x", HOLD)
