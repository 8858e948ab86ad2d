"""An HTTP/2 client that sends any frames, valid or not. It shares no code with the proxy or with libnghttp2."""

import asyncio
import contextlib
import struct
from collections import defaultdict

import hpack
from hpack.hpack import encode_integer

DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = (
    range(10)
)
END_STREAM, END_HEADERS, PADDED = 1, 4, 8
ACK = 1
INITIAL_WINDOW_SIZE = 4
CANCEL = (8).to_bytes(4)
MAX_FRAME_BYTES = 16384


def frame(kind, flags=0, stream=0, payload=b""):
    return len(payload).to_bytes(3) + struct.pack(">BBI", kind, flags, stream) + payload


def setting(identifier, value):
    return frame(SETTINGS, payload=struct.pack(">HI", identifier, value))


def literal(name, value, *, is_indexed=False):
    """Encodes a header field without validating it. `is_indexed` adds it to HPACK's dynamic table."""
    strings = (bytes(encode_integer(len(string), 7)) + string for string in (name, value))
    return (b"\x40" if is_indexed else b"\0") + b"".join(strings)


def request_fields(method=b"GET", path=b"/", host=b"localhost"):
    return [(b":method", method), (b":scheme", b"https"), (b":authority", host), (b":path", path)]


def header_frames(stream, block, flags=END_STREAM, frame_bytes=MAX_FRAME_BYTES):
    """Returns a header block as a HEADERS frame and as many CONTINUATION frames as it needs."""
    return b"".join(
        frame(
            CONTINUATION if at else HEADERS,
            (0 if at else flags) | (END_HEADERS if at + frame_bytes >= len(block) else 0),
            stream,
            block[at : at + frame_bytes],
        )
        for at in range(0, len(block), frame_bytes)
    )


def header_block(fields):
    return b"".join(literal(*field) for field in fields)


PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS)


class Responses:
    """Reads the server's frames, and records the statuses and bodies by stream."""

    def __init__(self, reader):
        self.statuses, self.bodies = {}, defaultdict(bytes)
        self.ended = set()  # the streams that are complete or reset
        self._reader, self._decoder = reader, hpack.Decoder()
        self._decoder.max_allowed_table_size = 1 << 32

    async def wait(self, streams):
        """Reads until the streams or the connection have ended."""
        with contextlib.suppress(OSError, asyncio.IncompleteReadError):
            while not self.ended.issuperset(streams):
                head = await self._reader.readexactly(9)
                kind, flags, stream = struct.unpack(">BBI", head[3:])
                payload = await self._reader.readexactly(int.from_bytes(head[:3]))
                if kind == HEADERS:
                    self.statuses[stream] = int(dict(self._decoder.decode(payload, raw=True))[b":status"])
                elif kind == DATA:
                    self.bodies[stream] += payload
                if kind == RST_STREAM or (kind in (HEADERS, DATA) and flags & END_STREAM):
                    self.ended.add(stream)
