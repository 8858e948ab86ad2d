"""An in-memory server for the client's HTTP/2 state machine, and a listener that records its callbacks."""

from dataclasses import dataclass, field

from hpack import Decoder, Encoder

from kvstore.client.transport.http2 import Http2
from kvstore.client.transport.replies import Ending
from kvstore.transport.wire import frames as h2
from kvstore.transport.wire.frames import literal
from tests.unit.wire.peer import frames_in

REQUEST = literal(":path", "/test.Test/Echo")
HEAD = b"\x88" + literal("content-type", "application/grpc")  # 0x88 is ":status: 200" in HPACK
TRAILERS = literal("grpc-status", "0")
MAX_MESSAGE_BYTES = 20 << 20


def setting(key, value):
    return h2.SETTING.pack(key, value)


@dataclass
class Recorder:
    """Records a call's callbacks. `endings` is a list so that tests can check that a call ends exactly once."""

    messages: list[bytes] = field(default_factory=list)
    endings: list[Ending] = field(default_factory=list)
    drains: int = 0

    def message(self, data):
        self.messages.append(data)

    def ended(self, ending):
        self.endings.append(ending)

    def drained(self):
        self.drains += 1

    @property
    def ending(self):
        [only] = self.endings
        return only


class Server:
    """Builds a server's frames, and passes each one to send()."""

    def head(self, stream, block=HEAD):
        self.send(h2.HEADERS, h2.END_HEADERS, stream, block)

    def end(self, stream, block=TRAILERS):
        self.send(h2.HEADERS, h2.END_HEADERS | h2.END_STREAM, stream, block)

    def refuse(self, stream, status, text):
        """Ends a call with this gRPC status code and an etcd error message."""
        trailers = literal("grpc-status", str(status)) + literal("grpc-message", f"etcdserver: {text}")
        self.end(stream, HEAD + trailers)

    def goaway(self, last, code=h2.NO_ERROR, why=b""):
        self.send(h2.GOAWAY, 0, 0, h2.U32.pack(last) + h2.U32.pack(code) + why)


class Wire(Server):
    """Feeds a test's frames directly to the client's state machine, `machine`."""

    def __init__(self, settings=b""):
        self.machine = Http2(MAX_MESSAGE_BYTES)
        self.decoder, self.encoder = Decoder(), Encoder()
        self.greeting = b"".join(self.machine.output)
        self.machine.output.clear()
        if settings is not None:
            self.send(h2.SETTINGS, 0, 0, settings)
            self.take()

    def open(self, message=b"ask", *, ends=True, **options):
        recorder = Recorder()
        return self.machine.open(REQUEST, recorder, message=message, ends=ends, **options), recorder

    def send(self, kind, flags, stream, payload=b""):
        self.machine.receive(h2.frame(kind, flags, stream, payload))

    def data(self, stream, payload):
        for offset in range(0, len(payload), h2.MAX_FRAME_BYTES):
            self.send(h2.DATA, 0, stream, payload[offset : offset + h2.MAX_FRAME_BYTES])

    def window(self, stream, increment):
        self.send(h2.WINDOW_UPDATE, 0, stream, h2.U32.pack(increment))

    def take(self):
        """Returns the frames that the client has sent since the last call."""
        data = b"".join(self.machine.output)
        self.machine.output.clear()
        return frames_in(data)

    def sent(self, stream):
        """Returns the DATA sent on a stream since the last take(), and whether the client ended the stream."""
        frames = [frame for frame in self.take() if (frame.kind, frame.stream) == (h2.DATA, stream)]
        return b"".join(frame.payload for frame in frames), any(
            frame.flags & h2.END_STREAM for frame in frames
        )
