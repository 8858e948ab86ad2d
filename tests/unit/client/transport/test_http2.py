"""kvstore/client/transport/http2.py: how each frame from the server affects the client's calls."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.client.endpoints import Endpoint
from kvstore.client.transport.heads import Heads
from kvstore.client.transport.http2 import ACKNOWLEDGE_BYTES, ACKS_UNWRITTEN_MAX, STREAM_WINDOW_BYTES, Http2
from kvstore.client.transport.replies import Delivery, Ending
from kvstore.rpc import Status
from kvstore.transport.wire import frames as h2
from kvstore.transport.wire.frames import ConnectionFault, frame, literal
from kvstore.transport.wire.limits import Limits
from tests.support.depth import scaled
from tests.unit.client.wire import HEAD, TRAILERS, Recorder, Wire, setting
from tests.unit.wire.peer import CHAT, ECHO, Frame, Peer, framed

ANSWER = frame(h2.HEADERS, h2.END_HEADERS, 1, HEAD) + frame(h2.DATA, 0, 1, framed(b"answer"))
END = frame(h2.HEADERS, h2.END_HEADERS | h2.END_STREAM, 1, TRAILERS)
SETTINGS = frame(h2.SETTINGS, 0, 0)


@pytest.fixture
def wire():
    return Wire()


def test_client_settings():
    wire = Wire(None)
    assert wire.greeting.startswith(h2.PREFACE + h2.FRAME.pack(0, 24, h2.SETTINGS, 0, 0))
    assert setting(1, 0) + setting(2, 0) + setting(h2.INITIAL_WINDOW_SIZE, 4 << 20) in wire.greeting
    assert wire.greeting.endswith(frame(h2.WINDOW_UPDATE, 0, 0, h2.U32.pack((1 << 30) - 65_535)))
    wire.send(h2.SETTINGS, 0, 0)
    assert wire.take() == [Frame(h2.SETTINGS, h2.ACK, 0, b"")]


@pytest.mark.parametrize("size", [*range(1, 12), len(SETTINGS + ANSWER + END)])
def test_any_fragmentation_of_received_bytes(wire, size):
    _, recorder = wire.open()
    block = HEAD + literal("x-long", "y" * 300)
    wire.take()
    data = (
        frame(h2.HEADERS, h2.END_HEADERS, 1, literal(":status", "103"))
        + frame(h2.HEADERS, h2.PADDED | h2.PRIORITY_FLAG, 1, b"\x04" + bytes(5) + block[:9] + bytes(4))
        + frame(h2.CONTINUATION, 0, 1, block[9:40])
        + frame(h2.CONTINUATION, h2.END_HEADERS, 1, block[40:])
        + frame(h2.DATA, h2.PADDED, 1, b"\x03" + framed(b"one")[:4] + bytes(3))
        + frame(h2.DATA, 0, 1, framed(b"one")[4:] + framed(b"two") + framed(b"")[:2])
        + frame(99, 0, 1, b"unknown")
        + frame(h2.PRIORITY, 0, 1, bytes(5))
        + frame(h2.PING, 0, 0, b"12345678")
        + frame(h2.PING, h2.ACK, 0, b"87654321")
        + frame(h2.DATA, 0, 1, framed(b"")[2:])
        + END
    )
    for offset in range(0, len(data), size):
        wire.machine.receive(data[offset : offset + size])
    assert recorder.messages == [b"one", b"two", b""]
    assert recorder.ending == Ending(Status.OK)
    assert wire.take() == [Frame(h2.PING, h2.ACK, 0, b"12345678")]
    assert not wire.machine.is_busy


def test_header_cache_respects_changes_of_the_dynamic_table():
    newest_entry = b"\xbe"  # HPACK index 62, the newest entry of the dynamic table
    wire = Wire()
    statuses = []
    for stream, block in (
        (1, b"\x3f\xe1\x01" + b"\x40\x0bgrpc-status\x015"),  # a table of 256 bytes, and an entry
        (3, newest_entry),
        (5, b"\x40\x0bgrpc-status\x017"),
        (7, newest_entry),
    ):
        _, recorder = wire.open()
        wire.head(stream)
        wire.end(stream, block)
        statuses.append(recorder.ending.status)
    not_found, denied = Status.NOT_FOUND, Status.PERMISSION_DENIED
    assert statuses == [not_found, not_found, denied, denied]


# How calls end


@pytest.mark.parametrize(
    ("block", "ending"),
    [
        (literal("grpc-status", "5"), Ending(Status.NOT_FOUND)),
        (
            literal("grpc-status", "9") + literal("grpc-message", "50%25 of gr%C3%B6%C3%9Fe %"),
            Ending(Status.FAILED_PRECONDITION, "50% of größe %"),
        ),
        (literal("grpc-status", "99"), Ending(Status.UNKNOWN)),
        (literal("grpc-status", "x"), Ending(Status.UNKNOWN)),
        (literal("x", "y"), Ending(Status.UNKNOWN, "the server ended the call without a grpc-status")),
    ],
)
@pytest.mark.parametrize("is_trailers_only", [True, False])
def test_trailers(wire, block, ending, is_trailers_only):
    _, recorder = wire.open()
    if is_trailers_only:
        wire.end(1, HEAD + block)
    else:
        wire.head(1)
        wire.end(1, block)
    assert recorder.ending == ending


@pytest.mark.parametrize(
    ("http", "status"),
    [
        (400, Status.INTERNAL),
        (401, Status.UNAUTHENTICATED),
        (403, Status.PERMISSION_DENIED),
        (404, Status.UNIMPLEMENTED),
        (429, Status.UNAVAILABLE),
        (502, Status.UNAVAILABLE),
        (503, Status.UNAVAILABLE),
        (504, Status.UNAVAILABLE),
        (418, Status.UNKNOWN),
        (204, Status.UNKNOWN),
        (200, Status.UNKNOWN),
    ],
)
@pytest.mark.parametrize("ends", [True, False])
def test_http_statuses_are_mapped_to_grpc(wire, http, status, ends):
    _, recorder = wire.open()
    wire.take()
    block = literal(":status", str(http)) + literal("content-type", "text/html")
    (wire.end if ends else wire.head)(1, block)
    description = f"HTTP status {http}" if http != 200 else 'content type "text/html", not with gRPC'
    assert recorder.ending == Ending(status, f"the server responded with {description}")
    assert wire.take() == ([] if ends else [Frame(h2.RST_STREAM, 0, 1, h2.U32.pack(h2.CANCEL))])


@pytest.mark.parametrize(
    ("code", "status", "delivery"),
    [
        (h2.NO_ERROR, Status.INTERNAL, Delivery.SENT),
        (h2.REFUSED_STREAM, Status.UNAVAILABLE, Delivery.REFUSED),
        (h2.CANCEL, Status.CANCELLED, Delivery.SENT),
        (h2.COMPRESSION_ERROR, Status.INTERNAL, Delivery.SENT),
        (h2.ENHANCE_YOUR_CALM, Status.RESOURCE_EXHAUSTED, Delivery.SENT),
        (12, Status.PERMISSION_DENIED, Delivery.SENT),
        (77, Status.UNKNOWN, Delivery.SENT),
    ],
)
def test_resets(wire, code, status, delivery):
    _, recorder = wire.open()
    wire.take()
    wire.send(h2.RST_STREAM, 0, 1, h2.U32.pack(code))
    assert (recorder.ending.status, recorder.ending.delivery) == (status, delivery)
    assert wire.take() == []
    wire.send(h2.RST_STREAM, 0, 1, h2.U32.pack(code))  # a duplicate reset is ignored
    wire.end(1)
    assert len(recorder.endings) == 1
    _, recorder = wire.open()
    wire.head(3)
    wire.send(h2.RST_STREAM, 0, 3, h2.U32.pack(code))
    assert recorder.ending.delivery is Delivery.SENT, (
        "a call that has received response headers is not retried"
    )


@pytest.mark.parametrize(
    ("misbehave", "text"),
    [
        (lambda wire: wire.data(1, framed(b"a")), "data before headers"),
        (lambda wire: wire.head(1, literal("content-type", "application/grpc")), "no HTTP status"),
        (lambda wire: (wire.head(1), wire.head(1)), "headers twice"),
        (lambda wire: (wire.head(1), wire.send(h2.DATA, h2.END_STREAM, 1)), "without trailers"),
        (lambda wire: (wire.head(1), wire.data(1, framed(b"abc")[:-1]), wire.end(1)), "within a message"),
        (lambda wire: wire.window(1, 0), "out of bounds"),
        (lambda wire: wire.window(1, h2.WINDOW_MAX), "out of bounds"),
        (lambda wire: (wire.head(1), wire.data(1, framed(b"abc", 1))), "compressed flag"),
    ],
)
def test_stream_error_fails_only_its_call(wire, misbehave, text):
    _, recorder = wire.open()
    _, other = wire.open()
    misbehave(wire)
    assert recorder.ending.status is Status.INTERNAL
    assert text in recorder.ending.text
    wire.head(3)
    wire.end(3)
    assert other.ending.status is Status.OK


def test_cancelled_calls_are_reset_and_get_no_messages(wire):
    call, recorder = wire.open()
    wire.take()
    wire.machine.cancel(call)
    wire.machine.cancel(call)
    assert wire.take() == [Frame(h2.RST_STREAM, 0, 1, h2.U32.pack(h2.CANCEL))]
    wire.machine.receive(ANSWER + END)
    wire.machine.send(call, b"more")
    assert (recorder.messages, recorder.endings, wire.take()) == ([], [], [])
    piece = frame(h2.DATA, 0, 1, bytes(h2.MAX_FRAME_BYTES))
    for _ in range(ACKNOWLEDGE_BYTES // h2.MAX_FRAME_BYTES):
        wire.machine.receive(piece)
    window_increment = ACKNOWLEDGE_BYTES + len(framed(b"answer"))
    assert wire.take() == [Frame(h2.WINDOW_UPDATE, 0, 0, h2.U32.pack(window_increment))]


def test_deadlines(wire):
    _, late = wire.open(deadline=20.0)
    _, early = wire.open(deadline=10.0)
    _, without_deadline = wire.open()
    assert wire.machine.next_deadline == 10.0
    wire.take()
    wire.machine.expire(10.0)
    assert early.ending == Ending(Status.DEADLINE_EXCEEDED, "Deadline Exceeded")
    assert wire.take() == [Frame(h2.RST_STREAM, 0, 3, h2.U32.pack(h2.CANCEL))]
    assert wire.machine.next_deadline == 20.0
    wire.machine.expire(30.0)
    assert late.ending.status is Status.DEADLINE_EXCEEDED
    assert wire.machine.next_deadline is None
    assert without_deadline.endings == []


# The limit on concurrent streams


def test_calls_wait_for_a_free_stream():
    wire = Wire(setting(h2.MAX_CONCURRENT_STREAMS, 1))
    first, _ = wire.open()
    wire.take()
    _, second = wire.open(b"second")
    third, _ = wire.open(b"third")
    wire.open(b"fourth")
    assert wire.take() == []
    wire.machine.cancel(third)
    wire.machine.cancel(first)
    frames = wire.take()
    assert [(queued.kind, queued.stream) for queued in frames] == [
        (h2.RST_STREAM, 1),
        (h2.HEADERS, 3),
        (h2.DATA, 3),
    ]
    assert frames[-1].payload == framed(b"second")
    assert frames[-1].flags == h2.END_STREAM
    wire.end(3, HEAD + TRAILERS)
    assert second.ending.status is Status.OK
    assert wire.sent(5) == (framed(b"fourth"), True)
    _, fifth = wire.open(b"fifth")
    wire.send(h2.SETTINGS, 0, 0, setting(h2.MAX_CONCURRENT_STREAMS, 2))
    assert wire.sent(7) == (framed(b"fifth"), True)
    assert fifth.endings == []


@pytest.mark.parametrize("how", ["lost", "goaway", "time"])
def test_waiting_call_is_definitely_unsent(how):
    wire = Wire(setting(h2.MAX_CONCURRENT_STREAMS, 0))
    _, recorder = wire.open(deadline=5.0)
    if how == "lost":
        wire.machine.lost("gone")
    elif how == "goaway":
        wire.goaway(h2.WINDOW_MAX)
    else:
        wire.machine.expire(5.0)
    assert recorder.ending.delivery is Delivery.UNSENT
    assert wire.take() == []


# Flow control


def test_sent_data_respects_windows_and_frame_size():
    wire = Wire(setting(h2.INITIAL_WINDOW_SIZE, 100_000))
    message = bytes(range(256)) * 800
    call, recorder = wire.open(message)
    expected = framed(message)
    sent, ended = wire.sent(1)
    assert (sent, ended) == (expected[:65_535], False), "the connection's window is the limit"
    assert call.pending
    wire.window(1, 1000)
    assert wire.take() == []
    wire.window(0, 1_000_000)
    more, ended = wire.sent(1)
    assert (sent + more, ended) == (expected[:101_000], False), "the stream's window is the limit"
    wire.send(h2.SETTINGS, 0, 0, setting(h2.INITIAL_WINDOW_SIZE, 99_000))
    wire.window(1, 1000)
    assert wire.sent(1) == (b"", False), "SETTINGS had reduced the stream's window to -1,000"
    wire.send(
        h2.SETTINGS, 0, 0, setting(h2.INITIAL_WINDOW_SIZE, 100_000) + setting(h2.MAX_FRAME_SIZE, 60_000)
    )
    wire.take()
    wire.window(1, 200_000)
    frames = wire.take()
    assert b"".join(data_frame.payload for data_frame in frames) == expected[102_000:]
    assert [len(data_frame.payload) for data_frame in frames] == [60_000, len(expected) - 162_000]
    assert frames[-1].flags == h2.END_STREAM
    assert recorder.drains == 1
    assert not call.pending


def test_no_call_starves_another_of_the_connections_window():
    wire = Wire(setting(h2.INITIAL_WINDOW_SIZE, 1 << 20))
    wire.open(bytes(300_000))
    wire.open(bytes(300_000))
    wire.take()
    wire.window(0, 10_000)
    wire.window(0, 10_000)
    assert [sent_frame.stream for sent_frame in wire.take()] == [1, 3]


def test_full_socket_pauses_sending(wire):
    wire.machine.socket_full()
    call, recorder = wire.open(b"ask")
    assert [sent_frame.kind for sent_frame in wire.take()] == [h2.HEADERS]
    assert call.pending
    wire.machine.socket_ready()
    assert wire.sent(1) == (framed(b"ask"), True)
    assert recorder.drains == 1


def test_unread_messages_pause_the_server(wire):
    call, recorder = wire.open(holds=True, ends=False)
    wire.head(1)
    wire.take()
    # Each message takes 16,005 bytes with its 5-byte gRPC prefix.
    message, count = bytes(16_000), STREAM_WINDOW_BYTES // 16_005
    for _ in range(count):
        wire.data(1, framed(message))
    assert wire.take() == []
    for _ in range(count // 2 + 2):
        wire.machine.taken(call, message)
    [update] = wire.take()
    assert (update.kind, update.stream) == (h2.WINDOW_UPDATE, 1)
    assert STREAM_WINDOW_BYTES // 2 <= h2.U32.unpack(update.payload)[0] <= (count // 2 + 2) * 16_005
    assert len(recorder.messages) == count


# Servers that violate the protocol


def settings_of(payload):
    return frame(h2.SETTINGS, 0, 0, payload)


@pytest.mark.parametrize(
    ("data", "code", "text"),
    [
        (frame(h2.DATA, 0, 3, b"x"), h2.PROTOCOL_ERROR, "stream 3, which was never opened"),
        (frame(h2.HEADERS, h2.END_HEADERS, 2, HEAD), h2.PROTOCOL_ERROR, "stream 2, which was never opened"),
        (frame(h2.DATA, 0, 0, b"x"), h2.PROTOCOL_ERROR, "stream 0"),
        (frame(h2.RST_STREAM, 0, 9, bytes(4)), h2.PROTOCOL_ERROR, "stream 9"),
        (frame(h2.RST_STREAM, 0, 1, bytes(3)), h2.FRAME_SIZE_ERROR, "3 bytes, expected 4"),
        (frame(h2.PING, 0, 0, b"short"), h2.FRAME_SIZE_ERROR, "5 bytes, expected 8"),
        (frame(h2.PING, 0, 1, bytes(8)), h2.PROTOCOL_ERROR, "wrong stream"),
        (frame(h2.PUSH_PROMISE, 0, 1, bytes(8)), h2.PROTOCOL_ERROR, "push"),
        (frame(h2.SETTINGS, 0, 1), h2.FRAME_SIZE_ERROR, "SETTINGS"),
        (frame(h2.SETTINGS, 0, 0, b"12345"), h2.FRAME_SIZE_ERROR, "SETTINGS"),
        (settings_of(setting(h2.INITIAL_WINDOW_SIZE, 1 << 31)), h2.FLOW_CONTROL_ERROR, "initial window"),
        (
            frame(h2.WINDOW_UPDATE, 0, 1, h2.U32.pack(h2.WINDOW_MAX - 70_000))
            + settings_of(setting(h2.INITIAL_WINDOW_SIZE, 200_000)),
            h2.FLOW_CONTROL_ERROR,
            "flow-control window overflow",
        ),
        (settings_of(setting(h2.MAX_FRAME_SIZE, 100)), h2.PROTOCOL_ERROR, "invalid maximum frame size 100"),
        (frame(h2.WINDOW_UPDATE, 0, 0, bytes(4)), h2.PROTOCOL_ERROR, "window"),
        (frame(h2.WINDOW_UPDATE, 0, 0, b"\x7f\xff\xff\xff"), h2.FLOW_CONTROL_ERROR, "window"),
        (frame(h2.GOAWAY, 0, 0, bytes(7)), h2.PROTOCOL_ERROR, "GOAWAY"),
        (h2.FRAME.pack(0x7F, 0xFF, h2.DATA, 0, 1), h2.FRAME_SIZE_ERROR, "a frame of 32767 bytes"),
        (frame(h2.CONTINUATION, 0, 1, b"x"), h2.PROTOCOL_ERROR, "CONTINUATION without preceding HEADERS"),
        (frame(h2.HEADERS, 0, 1, HEAD) + frame(h2.PING, 0, 0, bytes(8)), h2.PROTOCOL_ERROR, "interrupted"),
        (
            frame(h2.HEADERS, 0, 1) + frame(h2.CONTINUATION, 0, 1, bytes(16_384)) * 5,
            h2.ENHANCE_YOUR_CALM,
            "block",
        ),
        (frame(h2.HEADERS, h2.END_HEADERS, 1, b"\xff\xff\xff"), h2.COMPRESSION_ERROR, "decoded"),
        (frame(h2.HEADERS, h2.END_HEADERS, 1, literal(":status", "abc")), h2.PROTOCOL_ERROR, ":status"),
        (frame(h2.HEADERS, h2.END_HEADERS | h2.PRIORITY_FLAG, 1, b"x"), h2.FRAME_SIZE_ERROR, "priority"),
        (frame(h2.DATA, h2.PADDED, 1, b"\x05abc"), h2.PROTOCOL_ERROR, "padding"),
    ],
)
def test_connection_error_is_described(wire, data, code, text):
    _, recorder = wire.open()
    wire.take()
    with pytest.raises(ConnectionFault) as fault:
        wire.machine.receive(data)
    assert fault.value.code == code
    assert text in fault.value.reason
    wire.machine.fail(fault.value)
    [goaway] = [sent_frame for sent_frame in wire.take() if sent_frame.kind == h2.GOAWAY]
    assert goaway.payload[4:8] == h2.U32.pack(code)
    assert recorder.ending.text == f"the server violated HTTP/2: {fault.value.reason}"


def test_data_beyond_the_stream_window(wire):
    wire.open(holds=True)
    wire.head(1)
    with pytest.raises(ConnectionFault, match="window of stream 1"):
        wire.data(1, framed(b"x" * 16_000) * 300)


def test_server_that_pings_without_reading(wire):
    wire.machine.socket_full()
    with pytest.raises(ConnectionFault, match="too many unread"):
        wire.machine.receive(frame(h2.PING, 0, 0, bytes(8)) * (ACKS_UNWRITTEN_MAX + 1))


KINDS = st.one_of(st.integers(0, 9), st.just(77))
FRAMES = st.lists(
    st.builds(
        frame,
        KINDS,
        st.integers(0, 255),
        st.sampled_from([0, 1, 2, 3, 5, 7]),
        st.one_of(
            st.binary(max_size=40), st.sampled_from([HEAD, TRAILERS, framed(b"x"), bytes(4), bytes(8)])
        ),
    ),
    max_size=12,
)


@settings(max_examples=scaled(200))
@given(FRAMES, st.binary(max_size=30), st.integers(1, 40))
def test_arbitrary_server_bytes_end_each_call_once(frames, garbage, size):
    wire = Wire()
    recorders = [wire.open(ends=ends, holds=not ends)[1] for ends in (True, False, True)]
    data = b"".join(frames) + garbage
    try:
        for offset in range(0, len(data), size):
            wire.machine.receive(data[offset : offset + size])
    except ConnectionFault as fault:
        wire.machine.fail(fault)
    wire.machine.lost("the end")
    assert all(len(recorder.endings) == 1 for recorder in recorders)
    assert not wire.machine.is_busy
    wire.take()


# The client connected to kvstore's server


def exchange(client, server):
    """Passes output between the client and the server until neither has any left."""
    while True:
        data = b"".join(client.output)
        client.output.clear()
        if data:
            server.feed(data)
        response = b"".join(server.connection.sender.take_output())
        if response:
            client.receive(response)
        if server.connection.needs_resume:
            server.connection.resume()
        elif not data and not response:
            return


def test_client_with_kvstores_server():
    """The messages are much larger than the initial windows of both sides."""
    limits = Limits(max_message_bytes=12 << 20, connection_window_bytes=1 << 20, stream_window_bytes=1 << 18)
    client, server = Http2(12 << 20), Peer(limits, greet=False)
    client.receive(h2.frame(h2.SETTINGS, 0, 0))
    for greeting in server.greeting:
        client.receive(frame(greeting.kind, greeting.flags, greeting.stream, greeting.payload))
    unary, streaming, heads = Recorder(), Recorder(), Heads(Endpoint("t", "t:1"), secure=False)
    large = bytes(range(256)) * (10 << 12)
    client.open(heads.block(ECHO, ()), unary, message=large, ends=True)
    call = client.open(heads.block(CHAT, ()), streaming, message=b"first", holds=True)
    exchange(client, server)
    assert (unary.messages, unary.ending.status) == ([large], Status.OK)
    client.send(call, large)
    client.send(call, b"", ends=True)
    exchange(client, server)
    while len(streaming.messages) < 3:
        client.taken(call, streaming.messages[-1])
        exchange(client, server)
    assert streaming.messages == [b"first", large, b""]
    assert streaming.ending.status is Status.OK
    assert not client.is_busy
