"""The rules of RFC 9113 that a connection enforces. Each case sends invalid frames and checks the error code."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.transport.wire import frames as h2
from kvstore.transport.wire.frames import ConnectionFault
from kvstore.transport.wire.limits import Limits
from tests.unit.wire.peer import CHAT, HOLD, Peer

WINDOW_MAX = h2.U32.pack(h2.WINDOW_MAX)
PADDED = b"\xc8" + b"\0" * 1100  # 0xc8 declares 200 bytes of padding


def sends(kind, flags, stream, payload=b""):
    return lambda peer: peer.send(kind, flags, stream, payload)


def settings(setting, value):
    return sends(h2.SETTINGS, 0, 0, h2.SETTING.pack(setting, value))


def after_open(*frame):
    """Opens stream 1, and sends the frame."""
    return lambda peer: (peer.open(1, HOLD), peer.send(*frame))


def opens(*numbers):
    """Opens these streams, one after the other."""
    return lambda peer: [peer.open(number, CHAT) for number in numbers]


def after_call(act):
    """Returns an action that half-closes stream 1 with a complete request, and then runs `act`."""
    return lambda peer: (peer.call(1, b"x", HOLD), act(peer))


def data_beyond_the_connections_window(peer):
    """Exceeds the connection's window with DATA on many reset streams, each within its own window."""
    for number in range(1, 400, 2):
        peer.open(number, HOLD)
        peer.send(h2.RST_STREAM, 0, number, h2.U32.pack(h2.CANCEL))
        peer.send(h2.DATA, 0, number, b"\0" * 999)


def interrupted_by(kind, stream, payload):
    def act(peer):
        peer.send(h2.HEADERS, 0, 1, peer.head()[:3])
        peer.send(kind, 0, stream, payload)

    return act


def overflow_stream_window_with_settings(peer):
    """6.9.2: a new initial window applies to open streams, and overflows a window that was already enlarged."""
    peer.open(1, HOLD)
    peer.send(h2.WINDOW_UPDATE, 0, 1, h2.U32.pack(1000))
    settings(h2.INITIAL_WINDOW_SIZE, h2.WINDOW_MAX)(peer)


RULES = [
    # (RFC section, text of the error, error code, the peer's action)
    ("4.2", "a frame of 16385 bytes", h2.FRAME_SIZE_ERROR, sends(h2.DATA, 0, 1, b"x" * 16_385)),
    ("4.3", "cannot be decoded", h2.COMPRESSION_ERROR, sends(h2.HEADERS, h2.END_HEADERS, 1, b"\xff" * 3)),
    ("4.3", "cannot be decoded", h2.COMPRESSION_ERROR, sends(h2.HEADERS, h2.END_HEADERS, 1, b"\x7e\0")),
    ("4.3", "interrupted", h2.PROTOCOL_ERROR, interrupted_by(h2.PING, 0, b"12345678")),
    ("4.3", "interrupted", h2.PROTOCOL_ERROR, interrupted_by(0xEE, 0, b"")),
    ("5.1", "DATA on idle stream 1", h2.PROTOCOL_ERROR, sends(h2.DATA, 0, 1, b"x")),
    ("5.1", "RST_STREAM on idle stream 1", h2.PROTOCOL_ERROR, sends(h2.RST_STREAM, 0, 1, b"\0\0\0\0")),
    ("5.1", "WINDOW_UPDATE on idle stream 1", h2.PROTOCOL_ERROR, sends(h2.WINDOW_UPDATE, 0, 1, b"\0\0\0\1")),
    ("5.1", "after the end of stream 1", h2.STREAM_CLOSED, after_call(sends(h2.DATA, 0, 1, b"x"))),
    ("5.1.1", "clients open odd streams, not 2", h2.PROTOCOL_ERROR, opens(2)),
    ("5.1.1", "clients open odd streams, not 0", h2.PROTOCOL_ERROR, opens(0)),
    ("5.1.1", "clients open odd streams, not 4", h2.PROTOCOL_ERROR, opens(5, 4)),
    ("6.1", "DATA on idle stream 0", h2.PROTOCOL_ERROR, sends(h2.DATA, 0, 0, b"x")),
    ("6.1", "padding is longer", h2.PROTOCOL_ERROR, sends(h2.DATA, h2.PADDED, 1, b"\x04abc")),
    ("6.2", "padding is longer", h2.PROTOCOL_ERROR, sends(h2.HEADERS, h2.PADDED, 1, b"\x09abc")),
    ("6.2", "padding is longer", h2.PROTOCOL_ERROR, sends(h2.HEADERS, h2.PADDED, 1)),
    ("6.2", "HEADERS too short", h2.FRAME_SIZE_ERROR, sends(h2.HEADERS, h2.PRIORITY_FLAG, 1, b"abcd")),
    ("6.4", "RST_STREAM on idle stream 0", h2.PROTOCOL_ERROR, sends(h2.RST_STREAM, 0, 0, b"\0\0\0\0")),
    ("6.4", "RST_STREAM is four", h2.FRAME_SIZE_ERROR, sends(h2.RST_STREAM, 0, 1, b"\0")),
    ("6.5", "SETTINGS on a stream", h2.PROTOCOL_ERROR, sends(h2.SETTINGS, 0, 1)),
    ("6.5", "malformed SETTINGS", h2.FRAME_SIZE_ERROR, sends(h2.SETTINGS, 0, 0, b"\0")),
    ("6.5", "malformed SETTINGS", h2.FRAME_SIZE_ERROR, sends(h2.SETTINGS, h2.ACK, 0, b"\0" * 6)),
    ("6.5.2", "initial window out", h2.FLOW_CONTROL_ERROR, settings(h2.INITIAL_WINDOW_SIZE, 1 << 31)),
    ("6.5.2", "frame size out", h2.PROTOCOL_ERROR, settings(h2.MAX_FRAME_SIZE, 16_383)),
    ("6.5.2", "frame size out", h2.PROTOCOL_ERROR, settings(h2.MAX_FRAME_SIZE, 1 << 24)),
    ("6.6", "clients do not push", h2.PROTOCOL_ERROR, sends(h2.PUSH_PROMISE, 0, 1)),
    ("6.7", "PING is eight", h2.FRAME_SIZE_ERROR, sends(h2.PING, 0, 0, b"\0")),
    ("6.7", "PING on a stream", h2.PROTOCOL_ERROR, sends(h2.PING, 0, 1, b"12345678")),
    ("6.9", "WINDOW_UPDATE is four", h2.FRAME_SIZE_ERROR, sends(h2.WINDOW_UPDATE, 0, 0, b"\0")),
    ("6.9", "window update of nothing", h2.PROTOCOL_ERROR, sends(h2.WINDOW_UPDATE, 0, 0, b"\0\0\0\0")),
    ("6.9", "window update of nothing", h2.PROTOCOL_ERROR, after_open(h2.WINDOW_UPDATE, 0, 1, b"\0\0\0\0")),
    ("6.9.1", "window update out", h2.FLOW_CONTROL_ERROR, sends(h2.WINDOW_UPDATE, 0, 0, WINDOW_MAX)),
    ("6.9.1", "window update out", h2.FLOW_CONTROL_ERROR, after_open(h2.WINDOW_UPDATE, 0, 1, WINDOW_MAX)),
    ("6.9.1", "window of stream 1", h2.FLOW_CONTROL_ERROR, after_open(h2.DATA, 0, 1, b"\0" * 1001)),
    # Padding counts against the window: only 900 of these 1,101 bytes are message data.
    ("6.9.1", "window of stream 1", h2.FLOW_CONTROL_ERROR, after_open(h2.DATA, h2.PADDED, 1, PADDED)),
    ("6.9.1", "beyond the connection's window", h2.FLOW_CONTROL_ERROR, data_beyond_the_connections_window),
    ("6.9.2", "window update out", h2.FLOW_CONTROL_ERROR, overflow_stream_window_with_settings),
    ("6.10", "CONTINUATION without", h2.PROTOCOL_ERROR, sends(h2.CONTINUATION, 0, 1)),
    ("6.10", "CONTINUATION without", h2.PROTOCOL_ERROR, interrupted_by(h2.CONTINUATION, 3, b"")),
    ("8.1", "in the middle of a stream", h2.PROTOCOL_ERROR, opens(1, 1)),
    ("8.1", "in the middle of a stream", h2.PROTOCOL_ERROR, after_call(opens(1))),
]


@pytest.mark.parametrize(
    ("reason", "code", "action"),
    [rule[1:] for rule in RULES],
    ids=[f"{at} {section} {reason}" for at, (section, reason, _, _) in enumerate(RULES)],
)
def test_connection_errors(reason, code, action):
    peer = Peer(Limits(stream_window_bytes=1000, connection_window_bytes=100_000))
    with pytest.raises(ConnectionFault, match=reason) as fault:
        action(peer)
    assert fault.value.code == code
    peer.connection.fail(fault.value)
    goaway = peer.take()[-1]
    assert (goaway.kind, goaway.stream) == (h2.GOAWAY, 0)
    assert h2.U32.unpack_from(goaway.payload, 4)[0] == code
    assert peer.connection.is_idle


def test_bytes_that_are_not_http_2():
    """3.4. The first byte that cannot belong to a preface ends the connection."""
    for data in (b"\x16\x03\x01\x02\x00", b"hello", h2.PREFACE[:-1] + b"!", b"PRI * HTTP/1.1\r\n"):
        with pytest.raises(ConnectionFault, match="not HTTP/2") as fault:
            Peer(greet=False).feed(data)
        assert fault.value.code == h2.PROTOCOL_ERROR
    peer = Peer(greet=False)
    for byte in h2.PREFACE:
        assert not peer.connection.has_received_preface
        peer.feed(bytes((byte,)))
    assert peer.connection.has_received_preface


@pytest.mark.parametrize(
    "action",
    [
        sends(0xEE, 0xFF, 7, b"whatever"),  # 5.5: unknown frame types are ignored
        sends(h2.PRIORITY, 0, 9, b"\0" * 5),  # 5.3.2: deprecated, and allowed on an idle stream
        # 4.1: the reserved bit is ignored.
        lambda peer: peer.feed(h2.frame(h2.PING, 0, 1 << 31, b"12345678")),
        settings(0xFF, 12),  # 6.5.2: unknown settings are ignored
        settings(h2.MAX_FRAME_SIZE, 16_384),
        settings(h2.MAX_FRAME_SIZE, (1 << 24) - 1),
        settings(h2.INITIAL_WINDOW_SIZE, h2.WINDOW_MAX),
        sends(h2.DATA, 0, 1, b"late"),  # 5.1: frames of a closed stream may still be in flight
        sends(h2.WINDOW_UPDATE, 0, 1, b"\0\0\0\1"),
        sends(h2.RST_STREAM, 0, 1, b"\0\0\0\0"),
        sends(h2.WINDOW_UPDATE, 0, 0, b"\x80\0\0\1"),  # 6.9: the reserved bit is ignored
        sends(h2.DATA, h2.PADDED, 1, b"\x03abc"),  # nothing but padding
    ],
)
def test_tolerated_frames(peer, action):
    peer.call(1, b"closed by its answer")
    peer.take()
    action(peer)
    peer.call(3, b"goes on")
    assert peer.replies()[3][1]["grpc-status"] == "0"


@pytest.mark.parametrize(
    ("encoded", "expected"),
    [  # written out by hand from RFC 9113 section 4.1
        (h2.frame(h2.SETTINGS, h2.ACK, 0), "000000 04 01 00000000"),
        (h2.frame(h2.PING, 0, 0, b"12345678"), "000008 06 00 00000000 3132333435363738"),
        (h2.frame(h2.RST_STREAM, 0, 5, h2.U32.pack(h2.CANCEL)), "000004 03 00 00000005 00000008"),
        (
            h2.frame(h2.HEADERS, h2.END_HEADERS | h2.END_STREAM, h2.WINDOW_MAX, b"\x88"),
            "000001 01 05 7fffffff 88",
        ),
        (h2.frame(h2.DATA, 0, 1, bytes(65_537))[: h2.FRAME_BYTES], "010001 00 00 00000001"),
    ],
)
def test_frame_layout(encoded, expected):
    assert encoded == bytes.fromhex(expected)


@given(st.binary(max_size=300), st.integers(0, 255))
def test_padding_is_removed(data, padding):
    assert h2.unpadded(bytes((padding,)) + data + bytes(padding), h2.PADDED) == data
    assert h2.unpadded(data, 0) == data
