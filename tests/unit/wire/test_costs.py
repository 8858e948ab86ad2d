"""Limits on what a peer can cost: floods end the connection, memory is bounded, and work is linear in received bytes.

A connection handles a limited number of frames per event loop iteration (a slice).

Work is counted in executed lines of Python and copied bytes, which are the same on every machine. The limits are well
above what linear work needs, and well below quadratic work.
"""

import contextlib
import sys
import tracemalloc

import pytest

from kvstore.rpc import UnaryMethod
from kvstore.transport.wire import frames as h2
from kvstore.transport.wire.call_metrics import CallMetrics
from kvstore.transport.wire.frames import ConnectionFault
from kvstore.transport.wire.headers import literal
from kvstore.transport.wire.limits import Limits
from tests.unit.wire.peer import CHAT, ECHO, HOLD, Peer, framed


def open_all_windows(peer):
    """Opens all flow-control windows completely."""
    peer.send(h2.SETTINGS, 0, 0, h2.SETTING.pack(h2.INITIAL_WINDOW_SIZE, h2.WINDOW_MAX))
    peer.send(h2.WINDOW_UPDATE, 0, 0, h2.U32.pack(h2.WINDOW_MAX - h2.DEFAULT_WINDOW))
    peer.take()


# Floods


def reset(peer, stream):
    peer.send(h2.RST_STREAM, 0, stream, h2.U32.pack(h2.CANCEL))


def send_frame(kind, payload=b"", stream=0):
    """Returns a flood step that sends the same frame every time."""
    return lambda peer, at: peer.send(kind, 0, stream, payload)


def no_setup(peer): ...


# Each limit is (the text of the error, the number of frames allowed in a burst).
RESETS, CONTROLS = ("streams reset", 1000), ("control frames", 2000)
FLOODS = {
    # name: (setup, repeated step, limit)
    "rapid reset, CVE-2023-44487": (
        no_setup,
        lambda peer, at: (peer.open(2 * at + 1, HOLD), reset(peer, 2 * at + 1)),
        RESETS,
    ),
    "resets of one stream": (lambda peer: peer.open(1, HOLD), lambda peer, at: reset(peer, 1), RESETS),
    "empty DATA, CVE-2019-9518": (lambda peer: peer.open(1, CHAT), send_frame(h2.DATA, stream=1), CONTROLS),
    "empty CONTINUATION, CVE-2024-27316": (
        lambda peer: peer.send(h2.HEADERS, 0, 1),
        send_frame(h2.CONTINUATION, stream=1),
        CONTROLS,
    ),
    "SETTINGS, CVE-2019-9515": (no_setup, send_frame(h2.SETTINGS), CONTROLS),
    "PRIORITY, CVE-2019-9513": (no_setup, send_frame(h2.PRIORITY, b"\0" * 5), CONTROLS),
    # A call between two pings allows the second one to come early, but the number of pings is still limited.
    "PING, CVE-2019-9512": (
        no_setup,
        lambda peer, at: (peer.send(h2.PING, 0, 0, b"12345678"), peer.call(2 * at + 1, b"x")),
        CONTROLS,
    ),
    "unknown frames": (no_setup, send_frame(0xEE), CONTROLS),
    "streams above the limit": (no_setup, lambda peer, at: peer.open(2 * at + 1, HOLD), CONTROLS),
}


@pytest.mark.parametrize(("setup", "flood", "limit"), FLOODS.values(), ids=FLOODS)
@pytest.mark.parametrize("pause_s", [0.0, 0.0051])
def test_floods(setup, flood, limit, pause_s):
    """A flood ends the connection once it exceeds the burst. The same frames at just below 200 per second do not."""
    reason, burst = limit
    peer, step = Peer(Limits(max_concurrent_streams=10)), 0
    setup(peer)
    with contextlib.nullcontext() if pause_s else pytest.raises(ConnectionFault, match=reason) as fault:
        for step in range(burst + (1000 if pause_s else 100)):
            peer.now += pause_s
            flood(peer, step)
            peer.connection.sender.output.clear()
    if not pause_s:
        assert fault.value.code == h2.ENHANCE_YOUR_CALM
        assert burst - 2 <= step <= burst + 10


def test_early_pings_are_allowed_only_with_calls(peer):
    with pytest.raises(ConnectionFault, match="too_many_pings"):
        for _ in range(4):
            peer.send(h2.PING, 0, 0, b"12345678")
    peer = Peer()
    for number in range(1, 100, 2):
        peer.send(h2.PING, 0, 0, b"12345678")
        peer.call(number, b"x")
    peer = Peer()
    peer.open(1, CHAT)
    for _ in range(20):
        peer.send(h2.PING, 0, 0, b"12345678")
        peer.send(h2.DATA, 0, 1, framed(b"x"))  # a message on a stream counts like a call
    peer = Peer()
    peer.open(1, CHAT)
    peer.service.chats[0].call.send(bytes(1 << 20))
    for _ in range(20):
        peer.send(h2.PING, 0, 0, b"12345678")  # grpc-go pings to measure the link while it receives
        for stream in (0, 1):
            # Sending queued data counts like a call.
            peer.send(h2.WINDOW_UPDATE, 0, stream, h2.U32.pack(20_000))
    peer = Peer()
    for _ in range(20):
        peer.now += Limits().keepalive_min_time_s
        peer.send(h2.PING, 0, 0, b"12345678")


# Memory


def test_a_large_header_block_and_a_large_header_list(peer):
    with pytest.raises(ConnectionFault, match="header block too large") as fault:
        peer.send(h2.HEADERS, 0, 1, b"\0" * 16_000)
        for _ in range(10):
            peer.send(h2.CONTINUATION, 0, 1, b"\0" * 16_000)
    assert fault.value.code == h2.ENHANCE_YOUR_CALM
    with pytest.raises(ConnectionFault, match="header block too large"):
        Peer(Limits(header_block_bytes=100)).send(h2.HEADERS, 0, 1, b"\0" * 101)
    peer = Peer()
    bomb = peer.encoder.encode([("x", "y" * 4000)]) + peer.encoder.encode([("x", "y" * 4000)]) * 100
    with pytest.raises(ConnectionFault, match="header list too large") as fault:
        peer.send(h2.HEADERS, h2.END_HEADERS, 1, bomb)
    assert fault.value.code == h2.ENHANCE_YOUR_CALM


@pytest.mark.slow
def test_header_blocks_with_many_fields_are_limited(peer):
    """A field may take one byte in the block, and decoding thousands of them takes milliseconds."""
    header_block = peer.head(HOLD) + b"\x82" * 1_000  # 0x82 is ":method: GET"
    blocks = 0
    with pytest.raises(ConnectionFault, match="too many control frames") as fault:
        for number in range(1, 1_001, 2):
            peer.send(h2.HEADERS, h2.END_HEADERS, number, header_block)
            peer.connection.sender.output.clear()
            blocks += 1
    assert fault.value.code == h2.ENHANCE_YOUR_CALM
    assert blocks < 50
    peer = Peer()
    for number in range(1, 6_001, 2):  # ordinary header blocks are not limited
        peer.call(number, b"x", ECHO, note=str(number))
        peer.connection.sender.output.clear()


@pytest.mark.parametrize(("path", "size"), [(HOLD, 20_000), (CHAT, 20_000), (HOLD, 9_995)])
def test_incomplete_messages_of_all_streams_are_limited(path, size):
    """A complete unary message also counts until END_STREAM. Otherwise 10,000 streams could hold 2 MiB each."""
    peer = Peer(Limits(partial_bytes=50_000))
    with pytest.raises(ConnectionFault, match="too many unfinished messages") as fault:
        for number in range(1, 21, 2):
            peer.open(number, path)
            peer.send(h2.DATA, 0, number, framed(b"x" * size)[:10_000])
    assert fault.value.code == h2.ENHANCE_YOUR_CALM


def test_replies_of_one_iteration_are_limited():
    """A peer may open a window of 2 GiB and request all of it in one segment."""
    peer = Peer(Limits(queued_bytes=1_000_000))
    open_all_windows(peer)
    for number in range(1, 101, 2):
        peer.call(number, b"x" * 50_000)
        peer.take()
    assert not peer.connection.sender.is_over_limit, "the limit does not apply across iterations"
    peer.feed(b"".join(peer.request(number, HOLD) for number in range(101, 501, 2)))
    for call, _ in peer.service.held:
        call.reply(b"x" * 50_000)
        assert sum(map(len, peer.connection.sender.output)) < 1_200_000
    assert peer.connection.sender.is_over_limit


# Work


def lines_executed(action, peer):
    """Returns the number of Python lines that action(peer) executes, which is 0 for compiled code."""
    lines = 0

    def count(frame, event, _):
        nonlocal lines
        lines += event == "line"
        return count

    previous_tracer = sys.gettrace()
    sys.settrace(count)
    try:
        action(peer)
    finally:
        sys.settrace(previous_tracer)
    return lines


class CountingBytes(bytes):
    """Bytes that count how many bytes are copied by slicing, including slicing of the slices."""

    count = 0

    def __getitem__(self, which):
        part = super().__getitem__(which)
        if isinstance(part, int):
            return part
        CountingBytes.count += len(part)
        return CountingBytes(part)


def test_a_large_reply_is_copied_once(peer):
    """The reply is sent in frames of 16 KiB, without copying the remainder for each frame."""
    open_all_windows(peer)
    peer.call(1, b"", HOLD)
    reply = CountingBytes(b"x" * (4 << 20))
    CountingBytes.count = 0
    peer.service.held[0][0].reply(reply)
    parts = [peer.replies()[1][0]]
    while peer.connection.needs_resume:
        peer.connection.resume()
        parts.append(peer.replies()[1][0])
    assert CountingBytes.count <= len(reply)
    assert b"".join(parts)[5:] == reply
    assert max(map(len, parts)) <= Limits().sent_bytes, "one iteration sends at most sent_bytes"


def test_a_large_reply_in_small_parts_is_sent_over_several_iterations(peer):
    """A keys-only range over a million keys produces such a reply."""
    open_all_windows(peer)
    peer.call(1, b"", HOLD)
    pieces = [bytes((number % 251,)) * 5_000 for number in range(1_000)]
    peer.service.held[0][0].reply_in_parts(pieces)
    parts = [peer.replies()[1][0]]
    while peer.connection.needs_resume:
        peer.connection.resume()
        parts += [reply[0] for reply in peer.replies().values()]
    assert b"".join(parts)[5:] == b"".join(pieces)
    assert max(map(len, parts)) <= Limits().sent_bytes


def test_large_reply_in_tiny_windows_is_copied_once():
    """CVE-2019-9511: the window is opened byte by byte."""
    peer = Peer(window=0)
    peer.call(1, b"", HOLD)
    reply = CountingBytes(b"x" * (1 << 20))
    CountingBytes.count = 0
    peer.service.held[0][0].reply(reply)
    peer.feed(h2.frame(h2.WINDOW_UPDATE, 0, 1, h2.U32.pack(1)) * 500)
    assert CountingBytes.count <= len(reply)
    assert len(peer.replies()[1][0]) == 500


@pytest.mark.parametrize("stream", [0, 1, 999])
def test_window_update_visits_its_stream_only(stream):
    """500 streams wait for their own windows."""
    peer = Peer(window=0)
    for number in range(1, 1000, 2):
        peer.call(number, b"y" * 3000)
    update = h2.frame(h2.WINDOW_UPDATE, 0, stream, h2.U32.pack(1))
    assert lines_executed(lambda p: p.feed(update * 500), peer) < 100 * 500


def test_tiny_connection_window_updates_visit_one_stream_each(peer):
    """500 streams wait for the connection's window, and each byte is used by one of them."""
    peer.call(1, b"z" * 70_000)  # this reply exhausts the connection's window
    for number in range(3, 1000, 2):
        peer.call(number, b"y" * 100)
    peer.take()
    update = h2.frame(h2.WINDOW_UPDATE, 0, 0, h2.U32.pack(1))
    peer.send(h2.WINDOW_UPDATE, 0, 1, h2.U32.pack(10_000))
    assert lines_executed(lambda p: p.feed(update * 500), peer) < 100 * 500
    assert sum(len(data) for data, _ in peer.replies().values()) == 500


def test_settings_frame_visits_the_streams_once(peer):
    """One frame of 16 KiB can change the initial window 2,700 times."""
    for number in range(1, 1000, 2):
        peer.call(number, b"x", HOLD)
    changes = b"".join(h2.SETTING.pack(h2.INITIAL_WINDOW_SIZE, at) for at in range(2700))
    assert lines_executed(lambda p: p.send(h2.SETTINGS, 0, 0, changes), peer) < 20 * (2700 + 500)


@pytest.mark.slow
def test_changes_of_the_initial_window_are_limited(peer):
    """Each change is expensive when many streams are open, so a burst of 200 changes ends the connection."""
    for number in range(1, 20_000, 2):
        peer.call(number, b"x", HOLD)
    change = h2.frame(h2.SETTINGS, 0, 0, h2.SETTING.pack(h2.INITIAL_WINDOW_SIZE, 7))
    change_back = h2.frame(h2.SETTINGS, 0, 0, h2.SETTING.pack(h2.INITIAL_WINDOW_SIZE, 8))
    with pytest.raises(ConnectionFault, match="too many control frames"):
        peer.feed((change + change_back) * 100)
    peer_with_one_stream = Peer()
    peer_with_one_stream.call(1, b"x", HOLD)
    peer_with_one_stream.feed((change + change_back) * 100)
    peer_with_constant_window = Peer()
    for number in range(1, 20_000, 2):
        peer_with_constant_window.call(number, b"x", HOLD)
    peer_with_constant_window.feed((change) * 200)


def test_calls_leave_nothing_behind(peer):
    """After ten thousand calls the connection uses as little memory as before."""
    open_all_windows(peer)
    for number in (1, 3, 5):
        peer.call(number, b"x" * 100)  # fill the HPACK table and the header cache before measuring
    script = [peer.request(number, ECHO, b"x" * 100) for number in range(7, 20_000, 2)]
    tracemalloc.start()
    try:
        for data in script:
            peer.feed(data)
            peer.connection.sender.output.clear()
        retained_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peer.connection.is_idle
    assert retained_bytes < 50_000


# Time slices and backpressure on replies


@pytest.mark.parametrize(
    "opened",
    [
        lambda peer, number: h2.frame(h2.HEADERS, h2.END_HEADERS, number, peer.head(CHAT)),
        # rapid reset
        lambda peer, number: (
            peer.request(number) + h2.frame(h2.RST_STREAM, 0, number, h2.U32.pack(h2.CANCEL))
        ),
    ],
)
def test_a_new_stream_uses_as_much_of_a_slice_as_many_frames(opened):
    peer = Peer(Limits(slice_frames=100))
    peer.connection.receive(b"".join(opened(peer, number) for number in range(1, 101, 2)), peer.now)
    assert peer.connection.has_more
    assert 0 < len(peer.connection.streams) + len(peer.replies()) <= 7


def test_calls_with_cached_headers_are_cheap_in_any_order_of_frames():
    """h2load sends the headers of all calls before their requests."""
    peer = Peer()
    peer.call(1, b"x")
    peer.call(3, b"x")  # later calls have the same header block as this one
    peer.take()
    frames = [peer.request(number) for number in range(5, 55, 2)]
    headers_size = frames[0].index(framed(b"x")) - h2.FRAME_BYTES
    peer.connection.receive(
        b"".join(
            [request[:headers_size] for request in frames] + [request[headers_size:] for request in frames]
        ),
        peer.now,
    )
    assert len(peer.replies()) == 25


def test_slices_consider_the_size_of_header_blocks():
    peer = Peer(Limits(slice_frames=100))
    blocks = [literal("n", str(at)) + literal("x", "y" * 3_000) for at in range(4)]
    frames = [h2.frame(h2.HEADERS, h2.END_HEADERS, 2 * at + 1, block) for at, block in enumerate(blocks)]
    peer.connection.receive(b"".join(frames), peer.now)
    assert peer.connection.has_more  # the first block alone costs as much as 150 frames
    assert len(peer.take()) <= 2


class LargeReplies:
    """A method with large replies, which are built only when the connection is not congested."""

    def __init__(self, size):
        self.replies_built = 0
        self.answer = b"x" * size

    def __call__(self, call, data):
        if call.congested:
            call.when_room(lambda: self(call, data))
            return
        self.replies_built += 1
        call.reply(self.answer)


def peer_with_large_replies(limits, call_metrics=None):
    large_replies = LargeReplies(10_000)
    methods = {"/test.Test/Large": UnaryMethod(large_replies)}
    return Peer(limits, window=0, call_metrics=call_metrics, methods=methods), large_replies


def drain(peer):
    """Takes all output and resumes the connection, as the protocol does. Returns the merged replies by stream."""
    merged_replies = {}
    while peer.connection.sender.output:
        for stream, (data, headers) in peer.replies().items():
            before = merged_replies.get(stream, (b"", {}))
            merged_replies[stream] = before[0] + data, before[1] | headers
        peer.connection.resume()
    return merged_replies


def test_no_more_replies_for_a_client_that_does_not_read():
    peer, large_replies = peer_with_large_replies(Limits(congested_bytes=100_000))
    for number in range(1, 101, 2):
        peer.call(number, b"q", "/test.Test/Large")
    drain(peer)
    assert large_replies.replies_built == 10  # including the reply that reaches the limit
    reset(peer, 99)
    open_all_windows(peer)
    peer.connection.resume()
    answers = drain(peer)
    assert large_replies.replies_built == 49  # all except the call that was reset
    # The first ten replies were already taken by open_all_windows().
    assert [len(data) for data, _ in answers.values()].count(10_005) == 39
    assert peer.connection.is_idle


def test_no_large_replies_to_calls_that_are_reset_in_the_same_read():
    """Otherwise some calls of a rapid reset would be answered with a MiB each, while their resets wait for the next
    slice."""
    peer, large_replies = peer_with_large_replies(Limits(slice_frames=7))  # one frame or call at a time
    open_all_windows(peer)
    attack = b"".join(
        peer.request(number, "/test.Test/Large")
        + h2.frame(h2.RST_STREAM, 0, number, h2.U32.pack(h2.CANCEL)) * (number != 401)
        for number in range(1, 403, 2)
    )
    peer.connection.receive(attack, peer.now)
    replies_built = []
    while peer.connection.has_more:
        peer.take()
        peer.connection.resume()
        peer.connection.receive(b"", peer.now)
        replies_built.append(large_replies.replies_built)
    peer.take()
    peer.connection.resume()
    assert replies_built[-1] <= 12  # only before the server has noticed the resets
    assert large_replies.replies_built == replies_built[-1] + 1


def test_limit_over_all_clients_that_do_not_read():
    limits, call_metrics = Limits(congested_bytes=100_000, congested_bytes_of_all=150_000), CallMetrics()
    peers = [peer_with_large_replies(limits, call_metrics) for _ in range(20)]
    for peer, _ in peers:
        for number in range(1, 101, 2):
            peer.call(number, b"q", "/test.Test/Large")
        drain(peer)
    # The shared allowance, plus one reply per client.
    assert sum(large_replies.replies_built for _, large_replies in peers) <= 16 + 20
    for peer, _ in peers:
        while peer.connection.lost():
            pass
    assert call_metrics.queued_bytes == 0


def test_defaults_are_consistent():
    limits = Limits()
    # As in etcd, the limit is --max-request-bytes plus 512 KiB.
    assert limits.max_message_bytes == 1_572_864 + 524_288
    assert limits.stream_window_bytes > limits.max_message_bytes + 5  # no update within a unary request
    assert limits.max_message_bytes > h2.MAX_FRAME_BYTES  # a message in one frame is not measured again
    assert h2.DEFAULT_WINDOW < limits.stream_window_bytes < limits.connection_window_bytes <= h2.WINDOW_MAX
    # Updates are sent per MiB, so a smaller window would stall.
    assert limits.connection_window_bytes > 1 << 20
    # Otherwise a single HEADERS frame could exceed the limit.
    assert limits.header_block_bytes >= h2.MAX_FRAME_BYTES
    assert limits.partial_bytes > limits.max_message_bytes
    assert limits.queued_bytes > limits.max_message_bytes
    assert limits.keepalive_min_time_s < limits.keepalive_timeout_s < limits.keepalive_interval_s
