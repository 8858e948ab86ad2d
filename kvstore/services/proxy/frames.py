"""Finds the boundaries of websocket frames (RFC 6455 5.2) in a byte stream, and builds close frames. Pure.

A proxy that forwards the bytes of a websocket may insert its own frame only between two frames. Control frames,
such as a close frame, may also appear between the fragments of a message.
"""

import struct

GOING_AWAY = 1001  # the close code of a server that shuts down
_CLOSE = 0x88  # FIN bit and opcode 8
_MASKED = 0x80  # the second byte of a header has this flag and a 7-bit payload length
_LENGTH_BITS = 0x7F
_LENGTH_16, _LENGTH_64 = 126, 127  # these lengths mean that the real length follows in 16 or 64 bits
_MASK_BYTES = 4
_MAX_HEADER_BYTES = 14


class FrameTracker:
    """Tracks the frames of one direction of a websocket."""

    def __init__(self) -> None:
        self._header = b""  # the incomplete header of the current frame
        self._payload_left = 0  # bytes of the current frame that are still to come

    @property
    def at_boundary(self) -> bool:
        """Whether the bytes so far end with a complete frame."""
        return not self._header and not self._payload_left

    def feed(self, data: bytes) -> None:
        self._consume(data, stop_at_boundary=False)

    def feed_to_boundary(self, data: bytes) -> int | None:
        """Consumes `data` up to the next frame boundary and returns the boundary's offset. If there is no boundary,
        consumes all of `data` and returns None."""
        if self.at_boundary:
            return 0
        end = self._consume(data, stop_at_boundary=True)
        return end if self.at_boundary else None

    def _consume(self, data: bytes, *, stop_at_boundary: bool) -> int:
        """Returns how many bytes of data were consumed."""
        offset, size = 0, len(data)
        while offset < size:
            if self._payload_left:
                count = min(self._payload_left, size - offset)
                self._payload_left -= count
                offset += count
            else:
                buffered_bytes = len(self._header)
                header = self._header + data[offset : offset + _MAX_HEADER_BYTES - buffered_bytes]
                length = _header_length(header)
                if length is None or len(header) < length:
                    self._header = header
                    return size
                self._payload_left = _payload_length(header)
                self._header = b""
                offset += length - buffered_bytes
            if stop_at_boundary and self.at_boundary:
                return offset
        return offset


def _header_length(header: bytes) -> int | None:
    """Returns the length of the frame header in bytes, or None if `header` is too short to tell."""
    if len(header) < 2:
        return None
    extended_length_bytes = {_LENGTH_16: 2, _LENGTH_64: 8}.get(header[1] & _LENGTH_BITS, 0)
    return 2 + extended_length_bytes + (_MASK_BYTES if header[1] & _MASKED else 0)


def _payload_length(header: bytes) -> int:
    length = header[1] & _LENGTH_BITS
    if length == _LENGTH_16:
        return int.from_bytes(header[2:4], "big")
    return int.from_bytes(header[2:10], "big") if length == _LENGTH_64 else length


def close_frame(code: int, *, is_masked: bool) -> bytes:
    """Returns a close frame. `is_masked` must be true for frames from a client to a server. A zero mask is safe here,
    because masking protects against attacker-chosen payloads and this payload is fixed."""
    payload = struct.pack("!H", code)
    if is_masked:
        return bytes((_CLOSE, _MASKED | len(payload))) + bytes(_MASK_BYTES) + payload
    return bytes((_CLOSE, len(payload))) + payload
