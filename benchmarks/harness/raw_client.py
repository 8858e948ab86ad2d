"""A gRPC client that needs little CPU time, so that measurements show the server and not the client.

grpcio needs about 50 µs for a message, which would hide how fast a server notifies a thousand watchers. This client
needs a few µs: it sends constant headers, disables header compression, and opens its receive windows. It has no
protection against bad servers, so it is only for benchmarks on loopback.
"""

import asyncio
import functools
import struct
from collections import deque

from hpack import Decoder

from kvstore.transport.wire.frames import (
    ACK,
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME,
    FRAME_BYTES,
    GOAWAY,
    HEADERS,
    INITIAL_WINDOW_SIZE,
    MAX_FRAME_BYTES,
    PING,
    PREFACE,
    RST_STREAM,
    SETTING,
    SETTINGS,
    U32,
    WINDOW_MAX,
    WINDOW_UPDATE,
    frame,
)

HEADER_TABLE_SIZE = 1
WINDOW_AGAIN = 1 << 28
"""The number of received bytes after which the client sends a WINDOW_UPDATE."""
_PREFIX = struct.Struct(">BI")  # the 5 bytes before a gRPC message: the compression flag and the length


GREETING = b"".join(
    (
        PREFACE,
        frame(
            SETTINGS, 0, 0, SETTING.pack(HEADER_TABLE_SIZE, 0) + SETTING.pack(INITIAL_WINDOW_SIZE, WINDOW_MAX)
        ),
        frame(WINDOW_UPDATE, 0, 0, U32.pack(WINDOW_MAX - 65_535)),
    )
)


class CallFailed(Exception):
    """A call ended with an error status, or the connection was lost."""


class Call:
    """One stream. on_message gets each message. on_end gets "" for status OK, otherwise a description of the
    error."""

    __slots__ = ("buffer", "held", "on_end", "on_message", "received", "status", "unacknowledged")

    def __init__(self, on_message, on_end):
        self.on_message = on_message
        self.on_end = on_end
        self.buffer = bytearray()  # an incomplete message
        self.received = 0  # bytes since the last WINDOW_UPDATE of this stream
        self.unacknowledged = 0  # bytes sent, minus the increments of the server's WINDOW_UPDATEs
        self.held = None  # a deque of (data, end) that waits for the stream's window
        self.status = ""


class RawConnection(asyncio.Protocol):
    """One HTTP/2 connection. Create it with connect(), and use it only on the event loop."""

    def __init__(self, host):
        self._authority = host
        self._transport = None
        self._calls = {}
        self._next_stream = 1
        self._buffer = b""
        self._header_blocks = {}
        self._block = b""
        self._block_flags = 0
        self._window = self._stream_window = 65_535
        self._waiting = deque()  # (stream, data, end) that waits for the connection's window
        self._received = 0
        self._metadata = ()
        self.scheme = "http"
        self.failure = None

    @classmethod
    async def connect(cls, endpoint, tls=None, metadata=()):
        host, port = endpoint.rsplit(":", 1)
        loop = asyncio.get_running_loop()
        _, connection = await loop.create_connection(lambda: cls(endpoint), host, int(port), ssl=tls)
        connection.scheme = "http" if tls is None else "https"
        connection._metadata = metadata
        return connection

    def connection_made(self, transport):
        self._transport = transport
        self._transport.write(GREETING)

    def connection_lost(self, error):
        self.failure = self.failure or f"connection lost: {error}"
        calls, self._calls = self._calls, {}
        for call in calls.values():
            if call.on_end is not None:
                call.on_end(self.failure)

    def close(self):
        if self._transport is not None:
            self._transport.close()

    def open(self, path, on_message=None, on_end=None, message=b""):
        """Opens a stream for more messages, and returns its id. `message` is sent first, if it is given."""
        stream = self._begin(path, on_message, on_end)
        if message:
            self.send(stream, message)
        return stream

    def send(self, stream, message, end=False):
        self._send(stream, _PREFIX.pack(0, len(message)) + message, end)

    def call(self, path, message, on_message, on_end):
        """Sends a request and closes our side of the stream."""
        self.send(self._begin(path, on_message, on_end), message, end=True)

    async def ask(self, path, message):
        """Makes a unary call and returns the response. Raises CallFailed."""
        done = asyncio.get_running_loop().create_future()
        replies = []

        def ended(status):
            if not done.done():
                done.set_result(status)

        self.call(path, message, replies.append, ended)
        if status := await done:
            raise CallFailed(f"{path}: {status}")
        return replies[0]

    def reset(self, stream):
        self._calls.pop(stream, None)
        self._write(frame(RST_STREAM, 0, stream, U32.pack(8)))  # 8 is the error code CANCEL

    def _begin(self, path, on_message, on_end):
        if self.failure is not None:
            raise CallFailed(self.failure)
        stream, self._next_stream = self._next_stream, self._next_stream + 2
        self._calls[stream] = Call(on_message, on_end)
        self._write(frame(HEADERS, END_HEADERS, stream, self._headers(path)))
        return stream

    def _headers(self, path):
        if path not in self._header_blocks:
            self._header_blocks[path] = _header_block(path, self._authority, self.scheme, self._metadata)
        return self._header_blocks[path]

    def _send(self, stream, data, end):
        while len(data) > MAX_FRAME_BYTES:
            self._data(stream, data[:MAX_FRAME_BYTES], False)
            data = data[MAX_FRAME_BYTES:]
        self._data(stream, data, end)

    def _data(self, stream, data, end):
        """Sends data when the windows of its stream and of the connection allow it."""
        if (call := self._calls.get(stream)) is not None:
            if call.held or call.unacknowledged + len(data) > self._stream_window:
                call.held = call.held or deque()
                call.held.append((data, end))
                return
            call.unacknowledged += len(data)
        self._data_on_connection(stream, data, end)

    def _send_held(self, stream, call):
        while call.held and call.unacknowledged + len(call.held[0][0]) <= self._stream_window:
            data, end = call.held.popleft()
            call.unacknowledged += len(data)
            self._data_on_connection(stream, data, end)

    def _data_on_connection(self, stream, data, end):
        if self._waiting or len(data) > self._window:
            self._waiting.append((stream, data, end))
            return
        self._window -= len(data)
        self._write(frame(DATA, END_STREAM if end else 0, stream, data))

    def _write(self, data):
        if self._transport is not None and self.failure is None:
            self._transport.write(data)

    def data_received(self, data):
        data = self._buffer + data if self._buffer else data
        offset, size = 0, len(data)
        while size - offset >= FRAME_BYTES:
            high, low, kind, flags, stream = FRAME.unpack_from(data, offset)
            end = offset + FRAME_BYTES + (high << 8 | low)
            if end > size:
                break
            self._frame(kind, flags, stream, data[offset + FRAME_BYTES : end])
            offset = end
        self._buffer = data[offset:]
        if self._received > WINDOW_AGAIN:
            self._write(frame(WINDOW_UPDATE, 0, 0, U32.pack(self._received)))
            self._received = 0

    def _frame(self, kind, flags, stream, payload):
        if kind == DATA:
            self._received += len(payload)  # headers do not count for flow control
            self._messages(stream, payload)
            if flags & END_STREAM:
                self._ended(stream)
        elif kind in (HEADERS, CONTINUATION):
            self._header_block(kind, flags, stream, payload)
        elif kind == SETTINGS and not flags & ACK:
            self._write(frame(SETTINGS, ACK, 0))
            self._stream_window = dict(SETTING.iter_unpack(payload)).get(
                INITIAL_WINDOW_SIZE, self._stream_window
            )
            for stream_id, call in self._calls.items():
                self._send_held(stream_id, call)
        elif kind == PING and not flags & ACK:
            self._write(frame(PING, ACK, 0, payload))
        elif kind == WINDOW_UPDATE and stream == 0:
            self._window += U32.unpack(payload)[0]
            while self._waiting and len(self._waiting[0][1]) <= self._window:
                waiting_stream, data, end = self._waiting.popleft()
                self._window -= len(data)
                self._write(frame(DATA, END_STREAM if end else 0, waiting_stream, data))
        elif kind == WINDOW_UPDATE and (call := self._calls.get(stream)) is not None:
            call.unacknowledged -= U32.unpack(payload)[0]
            self._send_held(stream, call)
        elif kind == RST_STREAM:
            self._end(stream, f"reset with {U32.unpack(payload)[0]}")
        elif kind == GOAWAY:
            self.failure = f"GOAWAY: {payload[8:].decode(errors='replace')}"

    def _messages(self, stream, payload):
        call = self._calls.get(stream)
        if call is None:
            return
        call.received += len(payload)
        if call.received > WINDOW_AGAIN:
            self._write(frame(WINDOW_UPDATE, 0, stream, U32.pack(call.received)))
            call.received = 0
        if call.buffer:
            call.buffer += payload
            if len(call.buffer) < 5 or len(call.buffer) < 5 + _PREFIX.unpack_from(call.buffer)[1]:
                return  # copying the buffer for each frame would be slow for a response of 100 MB
            payload = bytes(call.buffer)
            call.buffer.clear()
        data, offset = payload, 0
        while len(data) - offset >= 5:
            end = offset + 5 + _PREFIX.unpack_from(data, offset)[1]
            if end > len(data):
                break
            if call.on_message is not None:
                call.on_message(data[offset + 5 : end])
            offset = end
        call.buffer += data[offset:]

    def _header_block(self, kind, flags, stream, payload):
        if kind == HEADERS:
            self._block, self._block_flags = payload, flags
        else:
            self._block += payload
        if not flags & END_HEADERS:
            return
        status = _status_of(self._block)
        call = self._calls.get(stream)
        if call is not None and status:
            call.status = status
        if self._block_flags & END_STREAM:
            self._ended(stream)

    def _ended(self, stream):
        call = self._calls.get(stream)
        self._end(stream, "" if call is None else call.status)

    def _end(self, stream, status):
        call = self._calls.pop(stream, None)
        if call is not None and call.on_end is not None:
            call.on_end(status)


def opening(endpoint, path, message):
    """Returns the bytes that open a connection and one stream, and send a first message. The stream stays open."""
    block = _header_block(path, endpoint, "http", ())
    data = _PREFIX.pack(0, len(message)) + message
    return GREETING + frame(HEADERS, END_HEADERS, 1, block) + frame(DATA, 0, 1, data)


def _header_block(path, authority, scheme, metadata):
    fields = (
        (":method", "POST"),
        (":scheme", scheme),
        (":path", path),
        (":authority", authority),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
        *metadata,
    )
    return b"".join(b"\x00" + _text(name) + _text(value) for name, value in fields)


@functools.lru_cache(1024)
def _status_of(block):
    """Returns the error in a header block, or "" if its status is OK or absent. The result can be cached: there is no
    dynamic table, so equal blocks have equal headers on all connections."""
    decoder = Decoder()
    decoder.header_table_size = 0
    fields = {str(name): str(value) for name, value, *_ in decoder.decode(block, raw=False)}
    code = fields.get("grpc-status", "0")
    if fields.get(":status", "200") != "200":
        code = f"HTTP {fields[':status']}"
    return "" if code == "0" else f"status {code}: {fields.get('grpc-message', '')}"


def _text(value):
    """Returns a string literal of HPACK without Huffman coding (RFC 7541, 5.2)."""
    data = value.encode()
    if len(data) < 127:
        return bytes((len(data),)) + data
    rest, size = len(data) - 127, bytearray((127,))
    while rest >= 128:
        size.append(rest & 127 | 128)
        rest >>= 7
    size.append(rest)
    return bytes(size) + data
