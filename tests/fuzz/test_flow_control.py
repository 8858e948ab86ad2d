"""A valid HTTP/2 client acts randomly. The server must respect the flow-control windows, and lose no response data."""

from dataclasses import dataclass, field
from random import Random

import pytest

from kvstore.rpc import Status, StreamCall, UnaryCall
from kvstore.transport.wire import frames as h2
from kvstore.transport.wire.limits import Limits
from tests.support.depth import scaled
from tests.unit.wire.invariants import check
from tests.unit.wire.peer import CHAT, ECHO, HOLD, Peer, framed


@dataclass
class ExpectedCall:
    """The client's state of one call."""

    expected: bytes = b""  # the bytes that the service has sent
    received: bytearray = field(default_factory=bytearray)
    window: int = 0
    is_ended: bool = False
    # After a reset or an expired deadline, only a prefix of `expected` may have arrived.
    was_cut_short: bool = False
    is_unary: bool = False
    call: StreamCall | UnaryCall | None = None


class Client:
    """A valid client with random behaviour. It checks that the server respects the flow-control windows, and that
    every response arrives complete."""

    def __init__(self, seed):
        self.random = Random(seed)
        self.peer = Peer(
            Limits(queued_bytes=1 << 26, partial_bytes=1 << 20, resets_burst=1e9, control_frames_burst=1e9)
        )
        self.window = self.initial_window = h2.DEFAULT_WINDOW
        self.calls = {}
        self.next_stream = 1

    def read_frames(self):
        """Checks everything that the server has written. Called before each change of a window, so that both sides
        agree on its size."""
        for frame in self.peer.take():
            if frame.stream:
                self.check_frame(frame, self.calls[frame.stream])
        check(self.peer.connection)

    def check_frame(self, frame, expected_call):
        if frame.kind == h2.RST_STREAM:
            assert expected_call.is_ended and frame.payload == h2.U32.pack(h2.NO_ERROR)
            return
        if frame.kind == h2.WINDOW_UPDATE:
            return
        assert not expected_call.is_ended, f"{frame} after the end"
        if frame.kind == h2.DATA:
            size = len(frame.payload)
            assert size <= min(expected_call.window, self.window, h2.MAX_FRAME_BYTES), (frame.stream, size)
            expected_call.window -= size
            self.window -= size
            expected_call.received += frame.payload
            assert expected_call.expected.startswith(expected_call.received)
        else:
            headers = self.peer.headers_of(frame)
            expected_call.is_ended = bool(frame.flags & h2.END_STREAM)
            assert expected_call.is_ended == ("grpc-status" in headers)
            # The service itself ends a call with OK (0) or ABORTED (10). Any other status cuts the call short.
            if expected_call.is_ended and headers["grpc-status"] in ("0", "10"):
                assert expected_call.received == expected_call.expected
            elif expected_call.is_ended:
                expected_call.was_cut_short = True

    def open(self):
        number, path = self.next_stream, self.random.choice((ECHO, HOLD, CHAT, CHAT))
        self.next_stream += 2
        expected_call = self.calls[number] = ExpectedCall(window=self.initial_window)
        message = self.random.randbytes(self.random.choice((0, 10, 1_000, 60_000)))
        extra = {"grpc-timeout": f"{self.random.randrange(1, 9)}S"} if self.random.random() < 0.2 else {}
        if path == CHAT:
            self.peer.open(number, path, **extra)
            expected_call.call = self.peer.service.chats[-1].call
            return
        expected_call.expected = framed(message)
        expected_call.is_unary = True
        self.peer.call(number, message, path, **extra)
        if path == HOLD:
            expected_call.call = self.peer.service.held[-1][0]

    def pick_open_call(self):
        """Returns the stream ID and the ExpectedCall of a random open call, or None if all calls have ended."""
        open_calls = [
            (number, expected_call)
            for number, expected_call in self.calls.items()
            if not expected_call.is_ended
        ]
        return self.random.choice(open_calls) if open_calls else None

    def respond(self):
        """Makes the service send a message on a random open call, or end the call."""
        open_call = self.pick_open_call()
        if open_call is None or (call := open_call[1].call) is None or call.cancelled:
            return
        expected_call = open_call[1]
        if expected_call.is_unary:
            expected_call.call, message = None, expected_call.expected[5:]
            if self.random.random() < 0.3:
                expected_call.expected = b""
                call.fail(Status.ABORTED, "ü")
            else:
                call.reply(message)
        elif self.random.random() < 0.2:
            expected_call.call = None
            call.finish(self.random.choice((Status.OK, Status.ABORTED)), "")
        else:
            message = self.random.randbytes(self.random.choice((0, 100, 30_000)))
            expected_call.expected += framed(message)
            call.send(message)

    def reset(self):
        open_call = self.pick_open_call()
        if open_call is not None:
            open_call[1].is_ended = open_call[1].was_cut_short = True
            self.peer.send(h2.RST_STREAM, 0, open_call[0], h2.U32.pack(h2.CANCEL))

    def open_window(self):
        increment = self.random.choice((1, 50, 5_000, 100_000))
        open_call = self.pick_open_call()
        if open_call is None or self.random.random() < 0.5:
            self.window += increment
            self.peer.send(h2.WINDOW_UPDATE, 0, 0, h2.U32.pack(increment))
        else:
            open_call[1].window += increment
            self.peer.send(h2.WINDOW_UPDATE, 0, open_call[0], h2.U32.pack(increment))

    def change_settings(self, value=None):
        """Changes the initial window twice in one frame. The last value counts, for open and for new streams."""
        new_window = value if value is not None else self.random.choice((0, 1, 700, 65_535, 200_000))
        for expected_call in self.calls.values():
            expected_call.window += new_window - self.initial_window
        self.initial_window = new_window
        two_settings = h2.SETTING.pack(h2.INITIAL_WINDOW_SIZE, 7) + h2.SETTING.pack(
            h2.INITIAL_WINDOW_SIZE, new_window
        )
        self.peer.send(h2.SETTINGS, 0, 0, two_settings)

    def change_socket_state(self):
        if self.random.random() < 0.5:
            self.peer.connection.sender.socket_full()
        else:
            self.peer.connection.sender.socket_ready()

    def advance_time(self):
        self.peer.now += self.random.random()
        self.peer.connection.check_deadlines(self.peer.now)

    def finish_all(self):
        """Opens all windows and lets the service end all calls. Then every response must have arrived completely."""
        self.peer.connection.sender.socket_ready()
        self.read_frames()
        self.change_settings(1 << 30)
        self.read_frames()
        self.window += 1 << 30
        self.peer.send(h2.WINDOW_UPDATE, 0, 0, h2.U32.pack(1 << 30))
        self.read_frames()
        for call, message in self.peer.service.held:
            if not call.cancelled:
                call.reply(message)
        for chat in self.peer.service.chats:
            chat.call.finish()
        self.read_frames()
        for number, expected_call in self.calls.items():
            assert expected_call.is_ended, f"{number} never ended"
            assert expected_call.was_cut_short or bytes(expected_call.received) == expected_call.expected, (
                number
            )
        assert self.peer.connection.is_idle
        check(self.peer.connection)


@pytest.mark.parametrize("seed", range(scaled(40)))
def test_flow_control_windows_are_respected_and_no_data_is_lost(seed):
    client = Client(seed)
    common_actions = (client.open, *(client.respond, client.open_window) * 2, client.change_settings)
    rare_actions = (client.reset, client.change_socket_state, client.advance_time)
    for _ in range(150):
        action = client.random.choice(rare_actions if client.random.random() < 0.2 else common_actions)
        action()
        client.read_frames()
    client.finish_all()
