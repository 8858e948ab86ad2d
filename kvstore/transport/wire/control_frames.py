"""Handles the frames that carry neither a request nor a window update: RST_STREAM, PING and SETTINGS.

These frames are nearly free for a client to send but cost the server some work, so they are rate-limited. The
connection also counts other cheap frames here, such as empty DATA frames. A client that exceeds a limit is
disconnected.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from kvstore.shared.token_bucket import TokenBucket
from kvstore.transport.wire import frames as h2
from kvstore.transport.wire.frames import ConnectionFault, frame
from kvstore.transport.wire.limits import Limits

if TYPE_CHECKING:
    from kvstore.transport.wire.connection import Connection

_PING_STRIKES_MAX: Final = 2  # how many pings may arrive sooner than the minimum keepalive interval
_THROTTLE_ABOVE_RESETS: Final = 10  # resets in one burst, or in excess of the allowed rate
_STREAMS_PER_CONTROL: Final = 100
"""A change of the initial window size counts as one control frame per _STREAMS_PER_CONTROL open streams."""


class ControlFrames:
    """Processes and rate-limits the control frames of one connection."""

    def __init__(self, limits: Limits, now: float) -> None:
        self._limits = limits
        self._resets = TokenBucket(per_s=limits.resets_per_s, burst=limits.resets_burst, now=now)
        self._controls = TokenBucket(
            per_s=limits.control_frames_per_s, burst=limits.control_frames_burst, now=now
        )
        self._pinged_at = float("-inf")
        self._ping_listeners: dict[int, Callable[[], None]] | None = None  # by stream, until the response

    def ping(self, connection: Connection, number: int, on_response: Callable[[], None]) -> None:
        """Pings the client for a stream. Streams share a ping that has no response yet."""
        if self._ping_listeners is None:
            self._ping_listeners = {}
            connection.sender.emit(frame(h2.PING, 0, 0, bytes(8)))
        self._ping_listeners[number] = on_response

    def count(self, now: float, cost: float = 1) -> None:
        """Counts cheap frames against the limit. Raises ConnectionFault."""
        if not self._controls.take(now, cost):
            raise ConnectionFault(h2.ENHANCE_YOUR_CALM, "too many control frames")

    def receive(self, connection: Connection, kind: int, flags: int, number: int, payload: bytes) -> None:
        """Handles one frame. `number` is its stream, or 0 for the connection. Raises ConnectionFault."""
        if kind == h2.RST_STREAM:
            self._reset(connection, number, payload)
        elif kind == h2.PING:
            self._ping(connection, flags, number, payload)
        elif kind == h2.SETTINGS:
            self._settings(connection, flags, number, payload)
        elif kind == h2.PUSH_PROMISE:
            raise ConnectionFault(h2.PROTOCOL_ERROR, "clients do not push")
        elif kind == h2.GOAWAY:
            connection.is_closing = True
        else:
            self.count(connection.now)  # PRIORITY and unknown frame types

    def _reset(self, connection: Connection, number: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise ConnectionFault(h2.FRAME_SIZE_ERROR, "RST_STREAM is four bytes")
        if number > connection.last_stream or not number:
            raise ConnectionFault(h2.PROTOCOL_ERROR, f"RST_STREAM on idle stream {number}")
        if not self._resets.take(connection.now):
            raise ConnectionFault(h2.ENHANCE_YOUR_CALM, "too many streams reset")
        if self._resets.taken > _THROTTLE_ABOVE_RESETS:
            connection.is_throttled = True
        stream = connection.streams.get(number)
        if stream is not None:
            connection.cancel(stream)

    def _ping(self, connection: Connection, flags: int, number: int, payload: bytes) -> None:
        if len(payload) != 8:
            raise ConnectionFault(h2.FRAME_SIZE_ERROR, "PING is eight bytes")
        if number:
            raise ConnectionFault(h2.PROTOCOL_ERROR, "PING on a stream")
        if flags & h2.ACK:
            listeners, self._ping_listeners = self._ping_listeners or {}, None
            for on_response in listeners.values():
                on_response()
            return
        self.count(connection.now)
        sender, now = connection.sender, connection.now
        if now - self._pinged_at < self._limits.keepalive_min_time_s:
            sender.ping_strikes += 1
            if sender.ping_strikes > _PING_STRIKES_MAX:
                raise ConnectionFault(h2.ENHANCE_YOUR_CALM, h2.TOO_MANY_PINGS)
        self._pinged_at = now
        sender.output.append(frame(h2.PING, h2.ACK, 0, payload))

    def _settings(self, connection: Connection, flags: int, number: int, payload: bytes) -> None:
        if number:
            raise ConnectionFault(h2.PROTOCOL_ERROR, "SETTINGS on a stream")
        if len(payload) % h2.SETTING.size or (flags & h2.ACK and payload):
            raise ConnectionFault(h2.FRAME_SIZE_ERROR, "malformed SETTINGS")
        if flags & h2.ACK:
            return
        self.count(connection.now)
        streams, sender = connection.streams, connection.sender
        old_window = sender.stream_window
        for setting, value in h2.SETTING.iter_unpack(payload):
            if setting == h2.INITIAL_WINDOW_SIZE:
                if value > h2.WINDOW_MAX:
                    raise ConnectionFault(h2.FLOW_CONTROL_ERROR, "initial window out of range")
                sender.stream_window = value
            elif setting == h2.MAX_FRAME_SIZE:
                if not h2.MAX_FRAME_BYTES <= value <= 0xFF_FFFF:
                    raise ConnectionFault(h2.PROTOCOL_ERROR, "frame size out of range")
                sender.frame_bytes = min(value, 1 << 20)
        if sender.stream_window != old_window:
            # Changing the window touches every stream, so the change is rate-limited. It is applied only once, even if
            # the frame repeats the setting.
            self.count(connection.now, len(streams) / _STREAMS_PER_CONTROL)
            for stream in streams.values():
                sender.add_window(stream, sender.stream_window - old_window)
        sender.output.append(frame(h2.SETTINGS, h2.ACK, 0))
        sender.send_blocked()
