"""kvstore/transport/wire/protocol.py: a connection on a fake event loop.

`side` is the server's side of one connection (Side in tests/support/fixtures/wire_protocol.py), and `sides` creates
more of them. A penalty is the delay before the server reads from an address that has sent a flood.
"""

import gc
import math

import pytest

from kvstore.rpc import Status
from kvstore.shared.meters import USAGES_MAX
from kvstore.transport.wire import frames as h2
from kvstore.transport.wire.connection import Connection
from kvstore.transport.wire.headers import CLOCK_LAG_S
from kvstore.transport.wire.limits import Limits
from kvstore.transport.wire.protocol import (
    PENALTY_BUFFER_BYTES_MAX,
    READ_YIELD_BYTES,
    THROTTLE_DELAY_S,
    THROTTLE_ONLY_IF_OTHERS_WITHIN_S,
)
from tests.support.fixtures.wire_protocol import START, sides
from tests.unit.wire.peer import CHAT, ECHO, HOLD, Peer, framed

__all__ = ["sides"]


@pytest.fixture
def side(sides):
    """Returns a connection whose client has sent its preface."""
    return sides(greet=True)


# Protocol detection


@pytest.mark.parametrize("size", [1, 2, 3, 4, 5, 23, 24, 25])
def test_http_2_with_any_fragmentation(sides, size):
    side = sides()
    data = START + side.request(1, ECHO)
    for at in range(0, len(data), size):
        side.receive(data[at : at + size])
    side.loop.run()
    assert side.kinds() == [h2.SETTINGS, h2.WINDOW_UPDATE, h2.SETTINGS, h2.HEADERS, h2.DATA, h2.HEADERS]


@pytest.mark.parametrize(
    "request_line", [b"GET /health HTTP/1.1\r\n", b"POST / HTTP/1.1\r\n", b"PUT / H", b"G", b"PATCH"]
)
@pytest.mark.parametrize("size", [1, 3, 100])
def test_http_1_server_gets_every_byte(sides, request_line, size):
    """POST, PUT and PATCH begin like the HTTP/2 preface."""
    side = sides()
    for at in range(0, len(request_line), size):
        side.receive(request_line[at : at + size])
    assert side.http1.data == request_line
    assert side.connections == set()
    assert side.loop.waiting == 0  # the preface timer does not apply to HTTP/1.1
    side.transport.close()
    side.loop.run()
    assert side.http1.is_lost


@pytest.mark.parametrize(
    ("data", "http1"),
    [
        *((data, True) for data in (b"\x16\x03\x01", b"get / HTTP/1.1", b"PRX", b"\0", b"GOT")),
        (b"GET / HTTP/1.1\r\n\r\n", False),
    ],
)
def test_other_protocols_are_closed_silently(sides, data, http1):
    """`http1` says whether the listener also serves HTTP/1.1."""
    side = sides(http1=http1)
    side.receive(data)
    side.loop.run()
    assert (side.transport.end, side.transport.writes) == ("closed", [])
    assert side.connections == set()


@pytest.mark.parametrize("beginning", [b"", b"P", h2.PREFACE[:-1]])
def test_preface_timeout(sides, beginning):
    side = sides(Limits(preface_timeout_s=10.0))
    if beginning:
        side.receive(beginning)
    side.loop.run(9.9)
    assert side.transport.end is None
    side.loop.run(0.2)
    assert side.transport.end == "closed"
    assert side.loop.waiting == 0


# Writing


def test_replies_of_one_iteration_are_one_write(side):
    side.receive(b"".join(side.request(number, HOLD) for number in range(1, 21, 2)))
    assert side.transport.writes == []
    for call, message in side.service.held:
        call.reply(message)
    assert side.transport.writes == []
    side.loop.run()
    assert len(side.transport.writes) == 1
    assert side.kinds() == [h2.HEADERS, h2.DATA, h2.HEADERS] * 10
    side.receive(side.request(21, ECHO) + side.request(23, ECHO))
    assert len(side.transport.writes) == 1, "immediate replies are written immediately"


@pytest.mark.parametrize("activity", ["request", "reply"])
def test_a_connection_is_counted_again_after_its_idle_entry_was_evicted(side, activity):
    side.receive(side.request(1, HOLD))
    [(call, message)] = side.service.held
    usages, name = call.usage._usages, (call.usage.address, "")
    for number in range(3 * USAGES_MAX):
        usages.of(f"10.1.{number >> 8}.{number & 255}").seconds = 100
    assert name not in usages.known
    if activity == "request":
        side.receive(side.request(3, HOLD))
        assert usages.known[name].calls == 1
    else:
        call.reply(message)
        side.loop.run()
        assert usages.known[name].sent_bytes > 0


def test_a_full_socket_holds_messages_back(side):
    assert side.transport.high_bytes == 4 << 20
    side.protocol.pause_writing()
    side.receive(side.request(1, ECHO))
    assert h2.DATA not in side.kinds()
    side.protocol.resume_writing()
    side.loop.run()
    assert side.kinds() == [h2.DATA, h2.HEADERS]


def test_client_that_does_not_read_is_disconnected(sides):
    """Refusals, statuses and acknowledgements need no window, so only the socket's buffer limits them."""
    side = sides(Limits(queued_bytes=1000), greet=True)
    side.protocol.pause_writing()
    side.transport.unsent = 1000
    side.receive(side.request(1, "/no/such"))
    assert side.transport.end is None
    side.transport.unsent = 1001
    side.receive(side.request(3, "/no/such"))
    assert side.transport.end == "aborted"
    side.loop.run()
    assert side.connections == set()


def test_connection_above_the_limit_of_queued_replies_is_aborted(sides):
    side = sides(Limits(queued_bytes=1000), greet=True)
    side.protocol.pause_writing()
    side.receive(side.request(1, ECHO, b"x" * 900))
    assert side.transport.end is None
    side.receive(side.request(3, ECHO, b"x" * 900))
    side.loop.run()
    assert side.transport.end == "aborted"
    assert side.loop.waiting == 0


def test_calls_of_a_lost_connection_end_over_several_iterations(side):
    """Ending 10,000 calls in one iteration would take 15 ms, and longer for watches."""
    side.receive(b"".join(side.request(number, HOLD, grpc_timeout="5S") for number in range(1, 2001, 2)))
    side.loop.run()
    side.protocol.connection_lost(None)
    cancelled_counts = [sum(call.cancelled for call, _ in side.service.held)]
    side.loop.call_soon(lambda: cancelled_counts.append(sum(call.cancelled for call, _ in side.service.held)))
    side.loop.run()
    assert 0 < cancelled_counts[0] <= cancelled_counts[1] < 1000
    side.loop.run(1)
    assert all(call.cancelled for call, _ in side.service.held)
    assert side.loop.waiting == 0


def test_an_exception_while_canceling_one_call_does_not_affect_the_others(side):
    for stream in (1, 3):
        side.receive(h2.frame(h2.HEADERS, h2.END_HEADERS, stream, side.client.head(CHAT)))
    side.service.chats[0].on_cancel = lambda: {}["nobody expects it"]
    side.protocol.connection_lost(None)
    side.loop.run(1)
    assert side.service.ends == ["cancelled"] * 2


def test_an_exception_in_a_service_aborts_the_connection(side):
    side.service.held = None  # makes the Hold method raise
    with pytest.raises(AttributeError):
        side.receive(side.request(1, HOLD))
    assert side.transport.end == "aborted"


# Deadlines and keepalive


def test_one_timer_for_all_deadlines(side):
    timers_before = side.loop.waiting
    for number, seconds in ((1, 3), (3, 1), (5, 2)):
        side.receive(side.request(number, HOLD, grpc_timeout=f"{seconds}S"))
    assert side.loop.waiting == timers_before + 1
    frames_per_second = []
    side.loop.run(2 * CLOCK_LAG_S)
    for _ in range(4):
        side.loop.run(0.999)
        assert side.kinds() == []
        side.loop.run(0.001)
        frames_per_second.append(side.kinds())
        assert side.loop.waiting <= timers_before + 1
    assert frames_per_second == [[h2.HEADERS]] * 3 + [[]]
    assert all(call.cancelled for call, _ in side.service.held)


def test_no_call_ends_before_its_deadline(side):
    """The event loop's clock is truncated to milliseconds, but the client's clock is not."""
    side.loop.time = lambda: math.floor(side.loop.now * 1000) / 1000
    for number in range(1, 100, 2):
        side.loop.run(0.00037)
        sent_at, microseconds = side.loop.now, 5000 + 97 * number % 1000
        side.receive(side.request(number, HOLD, grpc_timeout=f"{microseconds}u"))
        while side.kinds() != [h2.HEADERS]:
            side.loop.run(0.00001)
        assert microseconds / 1e6 <= side.loop.now - sent_at < microseconds / 1e6 + 3 * CLOCK_LAG_S


KEEPALIVE = Limits(keepalive_interval_s=60.0, keepalive_timeout_s=20.0)


def test_keepalive_closes_a_silent_connection(sides):
    side = sides(KEEPALIVE, greet=True)
    side.loop.run(10.0 + 60.0 - 0.1)
    assert side.kinds() == []
    side.loop.run(0.2)
    assert side.kinds() == [h2.PING]
    side.loop.run(20.0)
    assert side.transport.end == "aborted"
    assert side.loop.waiting == 0


def test_keepalive_pings_only_idle_clients(sides):
    side = sides(KEEPALIVE, greet=True)
    for number in range(1, 21, 2):
        side.loop.run(50.0)
        side.receive(side.request(number, ECHO))
    assert h2.PING not in side.kinds()
    for _ in range(5):
        side.loop.run(75.0)
        if h2.PING in side.kinds():
            side.receive(h2.frame(h2.PING, h2.ACK, 0, b"kvstore\0"))
    assert side.transport.end is None


# Floods


@pytest.mark.parametrize(
    ("flood", "is_read_immediately"),
    [
        (h2.frame(h2.PRIORITY, 0, 1, b"\0" * 5) * 9, False),
        (h2.frame(h2.PING, 0, 0, b"12345678") * 5, True),  # too frequent, but not a flood
        (h2.frame(h2.PUSH_PROMISE, 0, 1), True),
    ],
    ids=["flood", "pings", "fault"],
)
def test_penalty_after_a_flood(sides, flood, is_read_immediately):
    side = sides(Limits(control_frames_burst=8), greet=True)
    side.receive(flood)
    assert (side.kinds()[-1], side.transport.end) == (h2.GOAWAY, "closed")
    reconnected = sides(after=side)
    reconnected.receive(START + reconnected.request(1, ECHO))  # uvloop reads once even if reading is paused
    side.loop.run()
    assert reconnected.transport.reading == is_read_immediately
    assert bool(reconnected.transport.writes) == is_read_immediately
    side.loop.run(Limits().penalty_s + 0.1)
    assert reconnected.transport.reading
    reconnected.receive(reconnected.request(3, ECHO))
    side.loop.run()
    assert reconnected.kinds().count(h2.DATA) == 2


def test_buffer_during_a_penalty_is_limited(sides):
    side = sides(Limits(control_frames_burst=8), greet=True)
    side.receive(h2.frame(h2.PRIORITY, 0, 1, b"\0" * 5) * 9)
    reconnected = sides(after=side)
    reconnected.receive(START + b"x" * PENALTY_BUFFER_BYTES_MAX)
    side.loop.run(Limits().penalty_s + 0.1)
    assert (reconnected.transport.end, reconnected.transport.writes) == ("closed", [])


def test_reading_yields_after_a_large_read(side):
    requests = [side.request(number, HOLD, b"x" * 16_000) for number in range(1, 21, 2)]
    side.receive(b"".join(requests)[:READ_YIELD_BYTES])
    assert not side.transport.reading
    side.loop.run()
    assert side.transport.reading
    side.receive(b"".join(requests)[READ_YIELD_BYTES:])
    assert side.transport.reading
    side.loop.run()
    assert len(side.service.held) == 10


def unfinished_messages(client, count=5, first=1):
    """Returns the frames of `count` messages of 1 MiB, each without its last byte."""
    numbers = range(first, first + 2 * count, 2)
    heads = [h2.frame(h2.HEADERS, h2.END_HEADERS, number, client.head(HOLD)) for number in numbers]
    data = framed(b"x" * (1 << 20))[:-1]
    pieces = [data[at : at + h2.MAX_FRAME_BYTES] for at in range(0, len(data), h2.MAX_FRAME_BYTES)]
    return b"".join(
        head + b"".join(h2.frame(h2.DATA, 0, number, piece) for piece in pieces)
        for number, head in zip(numbers, heads)
    )


def many_open_streams(client):
    numbers = range(1, 2 * 1_001 + 1, 2)
    return b"".join(h2.frame(h2.HEADERS, h2.END_HEADERS, number, client.head(CHAT)) for number in numbers)


def reset_streams(client):
    head, cancel = client.head(CHAT), h2.U32.pack(h2.CANCEL)
    return b"".join(
        h2.frame(h2.HEADERS, h2.END_HEADERS, number, head) + h2.frame(h2.RST_STREAM, 0, number, cancel)
        for number in range(1, 2 * 11 + 1, 2)
    )


@pytest.mark.parametrize("make_frames", [unfinished_messages, many_open_streams, reset_streams])
def test_throttled_client_is_read_after_a_delay(side, make_frames):
    data = make_frames(side.client)
    half = len(data) // 2
    side.receive(data[:half])
    side.loop.run()
    assert side.transport.reading
    side.protocol._read_queue.begin(1, side.loop.time())  # another client is active
    side.receive(data[half:] + side.request(5_001, ECHO))
    side.loop.run()
    assert not side.transport.reading
    side.loop.run(20 * THROTTLE_DELAY_S)
    assert side.transport.reading
    assert h2.DATA in side.kinds()


def test_delay_grows_with_the_memory_in_use(side):
    connection = side.protocol._connection
    connection.receive(unfinished_messages(side.client, 3), 0.0)
    while connection.has_more:
        connection.receive(b"", 0.0)
    assert connection.throttle_factor == 1.0
    connection.receive(unfinished_messages(side.client, 20, first=21), 0.0)
    while connection.has_more:
        connection.receive(b"", 0.0)
    assert 5.5 < connection.throttle_factor < 6.0  # 23 MiB divided by 4 MiB


def test_no_delay_without_other_clients(side):
    side.loop.run(2 * THROTTLE_ONLY_IF_OTHERS_WITHIN_S)
    side.receive(unfinished_messages(side.client))
    side.loop.run()
    assert side.transport.reading


def test_large_replies_are_delayed_only_for_slow_clients(sides):
    side = sides(Limits(turn_bytes=50_000), greet=True)
    reply_times = []

    def answer(call):
        if call.congested:
            call.when_room(lambda: answer(call))
        else:
            reply_times.append(side.loop.time())
            call.reply(b"x" * 60_000)

    side.receive(b"".join(side.request(number, HOLD) for number in range(1, 9, 2)))
    start_time = side.loop.time()
    for call, _ in side.service.held:
        answer(call)
    side.loop.run()
    assert reply_times == [start_time] * 2  # the first fits the window, the second does not
    side.loop.run(THROTTLE_DELAY_S / 2)
    assert len(reply_times) == 2
    side.receive(h2.frame(h2.WINDOW_UPDATE, 0, 0, h2.U32.pack(1 << 20)))
    side.loop.run()
    assert len(reply_times) == 4


@pytest.mark.parametrize("ending", [h2.WINDOW_UPDATE, h2.RST_STREAM])
@pytest.mark.parametrize("limit", ["congested_bytes", "congested_bytes_of_all"])
def test_only_an_unread_reply_holds_up_other_replies_and_unread_streams_do_not(limit, ending):
    peer = Peer(Limits(**{limit: 1000}), window=100)
    for number in (1, 3):
        peer.open(number, CHAT)
        peer.service.chats[-1].call.send(b"x" * 2000)
    peer.feed(peer.request(5, HOLD) + peer.request(7, HOLD))
    peer.take()
    (first, _), (second, _) = peer.service.held
    assert not first.congested
    first.reply(b"x" * 2000)
    peer.take()
    assert second.congested
    peer.send(ending, 0, 5, h2.U32.pack(2000 if ending == h2.WINDOW_UPDATE else h2.CANCEL))
    peer.take()
    assert not second.congested


def test_large_replies_continue_when_all_frames_are_handled(side):
    seen_calls = []
    replied_indexes = []

    def answer(call):
        if call.congested:
            call.when_room(lambda: answer(call))
        else:
            replied_indexes.append(seen_calls.index(call))
            call.reply(b"x")

    def serve_pending():
        """Handles the calls that have arrived, and polls for more, like a service that replies asynchronously."""
        for call, _ in side.service.held[len(seen_calls) :]:
            seen_calls.append(call)
            answer(call)
        if side.protocol._connection is not None and side.protocol._connection.has_more:
            assert not replied_indexes
            side.loop.call_later(THROTTLE_DELAY_S / 2, serve_pending)

    data = reset_streams(side.client)
    data += b"".join(side.request(number, HOLD) for number in range(1_001, 1_201, 2))
    side.receive(data)
    side.loop.call_soon(serve_pending)
    side.loop.run(1)
    assert sorted(replied_indexes) == list(range(100))


# Closing


@pytest.mark.parametrize(("greet", "frames"), [(True, [h2.GOAWAY]), (False, [])])
def test_closing_an_idle_connection(sides, greet, frames):
    side = sides(greet=greet)
    side.protocol.begin_close()
    side.loop.run()
    assert (side.kinds(), side.transport.end) == (frames, "closed")


@pytest.mark.parametrize("end", ["reply", "fail", "reset", "deadline"])
def test_closing_waits_for_the_last_call(side, end):
    side.receive(side.request(1, HOLD, grpc_timeout="1S"))
    side.protocol.begin_close()
    side.loop.run(0.5)
    assert side.transport.end is None
    call, message = side.service.held[0]
    if end == "reply":
        call.reply(message)
    elif end == "fail":
        call.fail(Status.UNAVAILABLE, "etcdserver: server stopped")
    elif end == "reset":
        side.receive(h2.frame(h2.RST_STREAM, 0, 1, h2.U32.pack(h2.CANCEL)))
    else:
        side.loop.run(1)
    side.loop.run()
    assert side.transport.end == "closed"


def test_end_of_file_closes_the_connection(sides):
    """HTTP/2 cannot use a half-closed socket: replies need the client's window updates."""
    assert not sides(greet=True).protocol.eof_received()


def count_connections():
    return sum(type(obj) is Connection for obj in gc.get_objects())


def test_a_closed_connection_is_freed_without_the_garbage_collector(side):
    """A member's garbage collector visits only new objects (see freeze_gc_survivors in member/server/member.py)."""
    side.receive(side.request(1, ECHO))
    side.loop.run()
    gc.collect()
    gc.disable()
    try:
        before = count_connections()
        side.transport.close()
        side.loop.run()
        assert count_connections() == before - 1
    finally:
        gc.enable()
