"""The client side of a connection without I/O: writes frames and reads the responses, all in memory."""

from dataclasses import dataclass, field

from hpack import Decoder, Encoder

from kvstore.rpc import StreamMethod, UnaryCall, UnaryMethod
from kvstore.transport.wire import frames as h2
from kvstore.transport.wire.call_metrics import CallMetrics
from kvstore.transport.wire.connection import Connection
from kvstore.transport.wire.limits import Limits
from kvstore.transport.wire.messages import PREFIX

ECHO, HOLD, CHAT, BATCHES = "/test.Test/Echo", "/test.Test/Hold", "/test.Test/Chat", "/test.Test/Batches"


@dataclass(frozen=True)
class Frame:
    kind: int
    flags: int
    stream: int
    payload: bytes


def frames_in(data):
    """Parses `data` into frames."""
    frames, offset = [], 0
    while offset < len(data):
        high, low, kind, flags, stream = h2.FRAME.unpack_from(data, offset)
        begin, offset = offset + h2.FRAME_BYTES, offset + h2.FRAME_BYTES + (high << 8 | low)
        frames.append(Frame(kind, flags, stream, data[begin:offset]))
    assert offset == len(data), "the data ends within a frame"
    return frames


async def read_frame(reader):
    """Reads the next frame from an asyncio.StreamReader."""
    high, low, kind, flags, stream = h2.FRAME.unpack(await reader.readexactly(h2.FRAME_BYTES))
    return Frame(kind, flags, stream, await reader.readexactly(high << 8 | low))


def framed(message, compressed=0):
    """Returns the message with gRPC's 5-byte prefix."""
    return PREFIX.pack(compressed, len(message)) + message


class Chat:
    """Echoes each message, and records how the call ended."""

    def __init__(self, call, ends):
        self.call = call
        self.ends = ends
        self.on_cancel = lambda: None
        self.on_drain = lambda: None

    def message(self, data):
        self.call.send(data)

    def half_closed(self):
        self.ends.append("half closed")
        self.call.finish()

    def cancelled(self):
        self.ends.append("cancelled")
        self.on_cancel()

    def drained(self):
        self.ends.append("drained")
        self.on_drain()


class BatchChat(Chat):
    """Receives messages in batches, echoes them, and records the size of each batch."""

    def __init__(self, call, ends, sizes):
        super().__init__(call, ends)
        self.sizes = sizes

    def messages(self, batch):
        self.sizes.append(len(batch))
        self.call.send_all(batch)


@dataclass
class Service:
    """Methods that respond immediately (Echo), when the test replies (Hold), or as a stream (Chat, Batches)."""

    held: list[tuple[UnaryCall, bytes]] = field(default_factory=list)
    chats: list[Chat] = field(default_factory=list)
    ends: list[str] = field(default_factory=list)
    batch_sizes: list[int] = field(default_factory=list)

    def methods(self):
        return {
            ECHO: UnaryMethod(lambda call, data: call.reply(data)),
            HOLD: UnaryMethod(lambda call, data: self.held.append((call, data))),
            CHAT: StreamMethod(self._open),
            BATCHES: StreamMethod(lambda call: BatchChat(call, self.ends, self.batch_sizes)),
        }

    def _open(self, call):
        self.chats.append(Chat(call, self.ends))
        return self.chats[-1]


class Peer:
    """The client of one in-memory server Connection. `now` is the time that the connection is given, in seconds."""

    def __init__(self, limits=None, *, window=h2.DEFAULT_WINDOW, greet=True, call_metrics=None, methods=None):
        """`window` is each stream's initial window for data from the server. `methods` are served in addition to
        those of Service."""
        self.service = Service()
        self.now = 100.0
        self.encoder, self.decoder = Encoder(), Decoder()
        self.outputs = 0  # how often the connection called on_output
        self.call_metrics = call_metrics or CallMetrics()
        self.connection = Connection(
            {**self.service.methods(), **(methods or {})},
            limits or Limits(),
            now=self.now,
            on_output=self._has_output,
            call_metrics=self.call_metrics,
        )
        self.received = []
        self.greeting = self.take()
        if greet:
            self.feed(
                h2.PREFACE + h2.frame(h2.SETTINGS, 0, 0, h2.SETTING.pack(h2.INITIAL_WINDOW_SIZE, window))
            )
            self.take()

    def _has_output(self):
        self.outputs += 1

    def feed(self, data):
        self.connection.receive(data, self.now)
        while self.connection.has_more:
            self.connection.receive(b"", self.now)

    def send(self, kind, flags, stream, payload=b""):
        self.feed(h2.frame(kind, flags, stream, payload))

    def head(self, path=ECHO, **extra):
        """Returns a request's header block. Underscores in the names of `extra` become hyphens."""
        fields = [
            (":method", "POST"),
            (":scheme", "http"),
            (":path", path),
            (":authority", "test"),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
            *((name.replace("_", "-"), value) for name, value in extra.items()),
        ]
        return self.encoder.encode(fields)

    def request(self, stream, path=ECHO, message=b"x", **extra):
        """Returns the HEADERS and DATA frames of a unary call with a small message, without sending them."""
        head = h2.frame(h2.HEADERS, h2.END_HEADERS, stream, self.head(path, **extra))
        return head + h2.frame(h2.DATA, h2.END_STREAM, stream, framed(message))

    def open(self, stream, path=ECHO, **extra):
        self.send(h2.HEADERS, h2.END_HEADERS, stream, self.head(path, **extra))

    def call(self, stream, message, path=ECHO, **extra):
        self.open(stream, path, **extra)
        data = framed(message)
        while len(data) > h2.MAX_FRAME_BYTES:
            self.send(h2.DATA, 0, stream, data[: h2.MAX_FRAME_BYTES])
            data = data[h2.MAX_FRAME_BYTES :]
        self.send(h2.DATA, h2.END_STREAM, stream, data)

    def take(self):
        """Returns the frames that the server has written since the last call."""
        frames = frames_in(b"".join(self.connection.sender.take_output()))
        self.received += frames
        return frames

    def headers_of(self, frame):
        return {str(name): str(value) for name, value in self.decoder.decode(frame.payload)}

    def replies(self):
        """Returns {stream number: (DATA, headers and trailers)} for the frames written since the last call."""
        by_stream = {}
        for frame in self.take():
            if frame.kind in (h2.DATA, h2.HEADERS):
                data, headers = by_stream.setdefault(frame.stream, ([], {}))
                if frame.kind == h2.DATA:
                    data.append(frame.payload)
                else:
                    headers |= self.headers_of(frame)
        return {stream: (b"".join(data), headers) for stream, (data, headers) in by_stream.items()}
