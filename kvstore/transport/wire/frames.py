"""HTTP/2 constants and encoding (RFC 9113) for both clients and servers: frames, literal header fields that do not use
the HPACK table, and the error that closes a connection."""

import struct
from typing import Final

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
FRAME: Final = struct.Struct(">HBBBI")  # length (its upper 16 and lower 8 bits), type, flags, stream
FRAME_BYTES: Final = FRAME.size
U32: Final = struct.Struct(">I")
SETTING: Final = struct.Struct(">HI")
MAX_FRAME_BYTES: Final = 16_384
WINDOW_MAX: Final = 0x7FFF_FFFF
DEFAULT_WINDOW: Final = 65_535

# Frame types
DATA: Final = 0
HEADERS: Final = 1
PRIORITY: Final = 2
RST_STREAM: Final = 3
SETTINGS: Final = 4
PUSH_PROMISE: Final = 5
PING: Final = 6
GOAWAY: Final = 7
WINDOW_UPDATE: Final = 8
CONTINUATION: Final = 9

# Flags
END_STREAM: Final = 0x1
ACK: Final = 0x1
END_HEADERS: Final = 0x4
PADDED: Final = 0x8
PRIORITY_FLAG: Final = 0x20

# Settings
MAX_CONCURRENT_STREAMS, INITIAL_WINDOW_SIZE, MAX_FRAME_SIZE, MAX_HEADER_LIST_SIZE = 3, 4, 5, 6

# Error codes
NO_ERROR, PROTOCOL_ERROR, INTERNAL_ERROR, FLOW_CONTROL_ERROR = 0, 1, 2, 3
STREAM_CLOSED, FRAME_SIZE_ERROR, REFUSED_STREAM, CANCEL = 5, 6, 7, 8
COMPRESSION_ERROR, ENHANCE_YOUR_CALM = 9, 11
TOO_MANY_PINGS: Final = "too_many_pings"
"""gRPC clients recognize this GOAWAY reason, and ping less often afterward."""


class ConnectionFault(Exception):
    """The peer violated the protocol or a limit. It receives a GOAWAY with `code`, and the connection is closed."""

    def __init__(self, code: int, reason: str) -> None:
        super().__init__(reason)
        self.code = code
        self.reason = reason

    @property
    def is_flood(self) -> bool:
        """Whether the peer flooded the connection with data that is cheap to send but more expensive to process.
        Frequent pings do not count as a flood, because they come from legitimate clients whose keepalive interval is
        too short."""
        return self.code == ENHANCE_YOUR_CALM and self.reason != TOO_MANY_PINGS


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    size = len(payload)
    return FRAME.pack(size >> 8, size & 0xFF, kind, flags, stream) + payload


def unpadded(payload: bytes, flags: int) -> bytes:
    """Returns a DATA or HEADERS payload without its padding. Raises ConnectionFault."""
    if not flags & PADDED:
        return payload
    if not payload or payload[0] >= len(payload):
        raise ConnectionFault(PROTOCOL_ERROR, "padding is longer than the frame")
    return payload[1 : len(payload) - payload[0]]


def literal(name: str, value: str) -> bytes:
    """Encodes a header field as a literal without indexing, so that decoding it does not depend on the HPACK table."""
    encoded_name, encoded_value = name.encode("latin-1"), value.encode("latin-1")
    return b"\x00" + _length(len(encoded_name)) + encoded_name + _length(len(encoded_value)) + encoded_value


def _length(size: int) -> bytes:
    """Encodes an HPACK integer with a 7-bit prefix (RFC 7541 5.1)."""
    if size < 0x7F:
        return bytes((size,))
    out, size = bytearray((0x7F,)), size - 0x7F
    while size >= 0x80:
        out.append(size & 0x7F | 0x80)
        size >>= 7
    out.append(size)
    return bytes(out)
