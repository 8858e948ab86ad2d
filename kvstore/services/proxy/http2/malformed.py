"""Answers and describes the requests that libnghttp2 rejects, such as one with a blank at the end of a header.

The binding cannot relax that validation. It resets the stream without reporting the request, and some clients then
retry without end. The proxy therefore keeps the start of each HEADERS frame until the library has accepted the request.
The frames are used only for the log, and never to forward anything.
"""

from typing import Final

from hpack import HPACKError
from hpack.hpack import decode_integer, encode_integer
from hpack.huffman_table import decode_huffman
from hpack.table import HeaderTable

_PREFACE_BYTES: Final = 24
_FRAME_HEADER_BYTES: Final = 9
_KEPT_BYTES: Final = 1024  # of a frame's payload, which begins with the method, the host and the target
_HEADERS: Final = 0x1
_RST_STREAM: Final = 0x3
_WINDOW_UPDATE: Final = 0x8
_CONTINUATION: Final = 0x9
_END_STREAM: Final = 0x1
_END_HEADERS: Final = 0x4
_PADDED: Final = 0x8
_PRIORITY: Final = 0x20
_PROTOCOL_ERROR: Final = b"\0\0\0\1"
_NO_ERROR: Final = b"\0\0\0\0"
_BAD_REQUEST: Final = b"\x8c\x0f\x0d\x010"
"""The fields `:status: 400` and `content-length: 0`, in a form that does not change HPACK's dynamic table."""
DEFAULT_TABLE_BYTES: Final = 4096


class PendingHeads:
    """Finds the HEADERS frames that open a stream in a connection's input."""

    def __init__(self) -> None:
        self.frames: dict[int, bytes] = {}  # by stream ID; the caller removes those of accepted requests
        self._last_id = 0
        self._skip_bytes = _PREFACE_BYTES  # the rest of the current frame
        self._incomplete = b""  # the start of the next frame
        self._is_head_frame = False  # whether the current frame is part of a header block
        self._is_continued = False  # whether that block has another frame

    def is_in_block(self) -> bool:
        """Returns whether the input may end within headers or trailers."""
        return bool(self._incomplete) or self._is_continued or (self._is_head_frame and self._skip_bytes > 0)

    def scan(self, part: bytes | bytearray) -> None:
        data, at = self._incomplete + part, self._skip_bytes
        while at + _FRAME_HEADER_BYTES <= len(data):
            size = data[at] << 16 | data[at + 1] << 8 | data[at + 2]
            self._is_head_frame = data[at + 3] in (_HEADERS, _CONTINUATION)
            self._is_continued = self._is_head_frame and not data[at + 4] & _END_HEADERS
            if data[at + 3] == _HEADERS:
                end = at + _FRAME_HEADER_BYTES + min(size, _KEPT_BYTES)
                if end > len(data):
                    break
                stream_id = int.from_bytes(data[at + 5 : at + 9]) & 0x7FFFFFFF
                if stream_id > self._last_id:
                    self._last_id = stream_id
                    self.frames[stream_id] = data[at:end]
            at += _FRAME_HEADER_BYTES + size
        self._incomplete, self._skip_bytes = data[at:], max(at - len(data), 0)

    def forget_ignored(self) -> None:
        """Drops the frames to which the library has not reacted, except the latest, which may be incomplete."""
        for stream_id in list(self.frames)[:-1]:
            del self.frames[stream_id]


def with_bad_request(output: bytes, stream_id: int, request_frame: bytes, table_bytes: int) -> bytes:
    """Inserts a 400 response before the frame that resets a stream (RFC 9113 8.1.1). The response has no body, which
    would bypass the library's flow control. `table_bytes` is the client's limit for HPACK's dynamic table."""
    reset = _frame(_RST_STREAM, 0, stream_id, _PROTOCOL_ERROR)
    if output.count(reset) != 1:  # The same bytes in a body must not be taken for the frame.
        return output
    block = _BAD_REQUEST
    if table_bytes < DEFAULT_TABLE_BYTES:  # The first response has to confirm a smaller table (RFC 7541 4.2).
        update = encode_integer(table_bytes, 5)
        update[0] |= 0x20
        block = bytes(update) + block
    response = _frame(_HEADERS, _END_STREAM | _END_HEADERS, stream_id, block)
    if request_frame[4] & _END_STREAM:
        return output.replace(reset, response + reset)
    # The upload ends as after any early response (RFC 9113 8.1). Java 17 sends the entire body despite the reset, and
    # would wait for a window forever.
    window = _frame(_WINDOW_UPDATE, 0, stream_id, (1 << 30).to_bytes(4))
    return output.replace(reset, window + response + _frame(_RST_STREAM, 0, stream_id, _NO_ERROR))


def readable_fields(frame: bytes) -> tuple[tuple[bytes, bytes], ...]:
    """Returns the fields of a HEADERS frame that can be decoded without the library's dynamic table (RFC 7541 6)."""
    flags, static = frame[4], HeaderTable.STATIC_TABLE
    block = frame[_FRAME_HEADER_BYTES + (1 if flags & _PADDED else 0) + (5 if flags & _PRIORITY else 0) :]
    fields: list[tuple[bytes, bytes]] = []
    try:
        while block:
            first = block[0]
            if first & 0xE0 == 0x20:  # a new size of the table
                _, block = _integer(block, 5)
                continue
            index, block = _integer(block, 7 if first & 0x80 else 6 if first & 0x40 else 4)
            name, value = static[index - 1] if 0 < index <= len(static) else (b"", b"")
            if not first & 0x80:
                if not index:
                    name, block = _string(block)
                value, block = _string(block)
            fields.append((name, value))
    except HPACKError, IndexError:
        pass  # Only the start of the frame was kept.
    return tuple(fields)


def _integer(block: bytes, prefix_bits: int) -> tuple[int, bytes]:
    """Returns the integer at the start of a header block, and the rest of the block."""
    number, size = decode_integer(block, prefix_bits)
    return number, block[size:]


def _string(block: bytes) -> tuple[bytes, bytes]:
    """Returns the string at the start of a header block, and the rest of the block."""
    size, rest = _integer(block, 7)
    return decode_huffman(rest[:size]) if block[0] & 0x80 else rest[:size], rest[size:]


def _frame(kind: int, flags: int, stream_id: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3) + bytes((kind, flags)) + stream_id.to_bytes(4) + payload
