"""A light client connection: mutual TLS and HTTP/2 on a nonblocking socket, with prepared frames and without tasks."""

import asyncio
import contextlib
import functools
import socket
import ssl
import struct

from kvstore.client.rpc.settings import Settings
from kvstore.client.transport.channel import SLOW_DIAL_FACTOR
from kvstore.client.transport.liveness import Liveness, keep_alive
from kvstore.shared.system.retransmission import retransmit_evenly
from kvstore.transport.wire import frames
from kvstore.transport.wire.frames import FRAME, FRAME_BYTES, frame, literal
from kvstore.transport.wire.messages import PREFIX, PREFIX_BYTES

DEFAULTS = Settings.__dataclass_fields__
DIAL_TIMEOUT_S, TIMEOUT_S, PING_AFTER_S, PING_TIMEOUT_S = (
    DEFAULTS[name].default for name in ("dial_timeout_s", "timeout_s", "keepalive_s", "keepalive_timeout_s")
)
_INITIAL_WINDOW_SIZE, _CANCEL, _KEEPCNT_MAX = 4, 8, 127
# The windows are so large that they never need an update.
_OPENING = (
    frames.PREFACE
    + frame(frames.SETTINGS, 0, 0, frames.SETTING.pack(_INITIAL_WINDOW_SIZE, frames.WINDOW_MAX))
    + frame(frames.WINDOW_UPDATE, 0, 0, struct.pack(">I", frames.WINDOW_MAX - frames.DEFAULT_WINDOW))
)
_WOULD_BLOCK = (ssl.SSLWantReadError, ssl.SSLWantWriteError)


@functools.cache
def _header_block(path):
    fields = {":method": "POST", ":scheme": "https", ":path": path, ":authority": "member"}
    fields |= {"content-type": "application/grpc", "te": "trailers"}
    return b"".join(literal(name, value) for name, value in fields.items())


def prepared(message):
    """Returns a protobuf message with gRPC's prefix, as Link.send() takes it."""
    data = message.SerializeToString()
    return PREFIX.pack(0, len(data)) + data


class Link:
    """One connection to a member. It detects a dead peer as the product's client does.

    `on_change` is called when the link becomes ready, and when it is lost. The listener of a stream gets each DATA
    frame without gRPC's prefix, which is a whole message if that is small, and then None at the end of the stream."""

    def __init__(self, context, source, endpoint, on_change):
        self.is_ready, self.is_lost, self.park_s = False, False, 0.0
        self._loop, self._context, self._host = asyncio.get_running_loop(), context, endpoint[0]
        self._on_change, self._listeners, self._next_stream = on_change, {}, 1
        self._input, self._output, self._has_shaken_hands = b"", [], False
        self.socket = socket.socket()
        self.socket.setblocking(False)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        keep_alive(self.socket)
        retransmit_evenly(self.socket)
        self.liveness = Liveness(
            self._loop,
            self,
            ping_after_s=PING_AFTER_S,
            answer_within_s=PING_TIMEOUT_S,
            retransmits_evenly=True,
        )
        self.socket.bind((source, 0))
        self.socket.connect_ex(endpoint)
        self._descriptor = self.socket.fileno()
        self._loop.add_writer(self._descriptor, self._start_handshake)
        self._dial_timer = self._loop.call_later(DIAL_TIMEOUT_S, self.abort)

    @property
    def is_busy(self):
        return bool(self._listeners)

    def open(self, path, listener, message=b"", *, is_last=False):
        """Opens a stream, sends `message` if one is given, and returns the stream's ID."""
        stream, self._next_stream = self._next_stream, self._next_stream + 2
        if not self._listeners:
            self.liveness.waits()
        self._listeners[stream] = listener
        self._write(frame(frames.HEADERS, frames.END_HEADERS, stream, _header_block(path)))
        if message:
            self._write(frame(frames.DATA, frames.END_STREAM * is_last, stream, message))
        return stream

    def send(self, stream, message):
        self._write(frame(frames.DATA, 0, stream, message))

    def ignore(self, stream):
        """Leaves a stream open, but no longer calls its listener."""
        if stream in self._listeners:
            self._listeners[stream] = lambda data: None

    def cancel(self, stream):
        if self._listeners.pop(stream, None):
            self._write(frame(frames.RST_STREAM, 0, stream, struct.pack(">I", _CANCEL)))

    def reserve(self, park_s):
        """Keeps the socket open for at least `park_s` after the link is lost. As in the product, a failure of TCP
        keepalive then resets nothing. The next request notices that failure, which saves the product's two checks per
        second."""
        if not self.park_s:
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _KEEPCNT_MAX)
        self.park_s = max(self.park_s, park_s)

    def ping(self):
        self._write(frame(frames.PING, 0, 0, bytes(8)))

    def abort(self, why=""):
        """Ends all streams. The socket stays open for `park_s`, because closing it would start a grace period."""
        if self.is_lost:
            return
        self.is_ready, self.is_lost = False, True
        self._dial_timer.cancel()
        self.liveness.end()
        self._loop.remove_reader(self._descriptor)
        self._loop.remove_writer(self._descriptor)
        self._loop.call_later(self.park_s, self.socket.close)
        self._on_change(self)
        while self._listeners:  # A listener may cancel or ignore the other streams.
            self._listeners.popitem()[1](None)

    def _start_handshake(self):
        self._loop.remove_writer(self._descriptor)
        if self.socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            return self.abort()
        self._dial_timer.cancel()
        self._dial_timer = self._loop.call_later(SLOW_DIAL_FACTOR * DIAL_TIMEOUT_S, self.abort)
        try:
            self.socket = self._context.wrap_socket(
                self.socket, server_hostname=self._host, do_handshake_on_connect=False
            )
        except OSError:
            return self.abort()
        self._loop.add_reader(self._descriptor, self._read)
        self._read()

    def _read(self):
        try:
            if not self._has_shaken_hands:
                self.socket.do_handshake()
                self._has_shaken_hands = True
                self._write(_OPENING)
            # This returns one TLS record. The event loop reports any further ones.
            data = self.socket.recv(1 << 15)
        except _WOULD_BLOCK:
            return
        except OSError:
            data = b""
        if not data:
            self.park_s = 0.0
            return self.abort()
        self.liveness.heard()
        data, start = self._input + data, 0
        while len(data) - start >= FRAME_BYTES and not self.is_lost:
            high, low, kind, flags, stream = FRAME.unpack_from(data, start)
            end = start + FRAME_BYTES + (high << 8 | low)
            if end > len(data):
                break
            self._on_frame(kind, flags, stream, data[start + FRAME_BYTES : end])
            start = end
        self._input = data[start:]

    def _on_frame(self, kind, flags, stream, payload):
        if kind == frames.DATA:
            if listener := self._listeners.get(stream):
                listener(payload[PREFIX_BYTES:])
        elif kind == frames.RST_STREAM or (kind == frames.HEADERS and flags & frames.END_STREAM):
            if listener := self._listeners.pop(stream, None):
                listener(None)
        elif kind == frames.GOAWAY:
            self.abort()
        elif kind == frames.PING and not flags & frames.ACK:
            self._write(frame(frames.PING, frames.ACK, 0, payload))
        elif kind == frames.SETTINGS and not flags & frames.ACK:
            self._write(frame(frames.SETTINGS, frames.ACK, 0))
            if not self.is_ready:
                self.is_ready = True
                self._dial_timer.cancel()
                self._on_change(self)

    def _write(self, data):
        if not self._output:
            self._loop.call_soon(self._flush)
        self._output.append(data)

    def _flush(self):
        data, self._output = b"".join(self._output), []
        if not self.is_lost:
            # Requests are too small to fill the socket's buffer, and the next read reports any other error.
            with contextlib.suppress(OSError):
                self.socket.send(data)
            self.liveness.sent()
