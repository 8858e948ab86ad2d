"""gRPC's framing of messages in a stream: one flag byte, four bytes of length, the message."""

import struct
import zlib
from typing import Final

from kvstore.rpc import Status
from kvstore.transport.wire.frames import DATA, FRAME_BYTES, MAX_FRAME_BYTES

PREFIX: Final = struct.Struct(">BI")
PREFIX_BYTES: Final = PREFIX.size
_CHUNK_BYTES_MIN: Final = 1024
MESSAGE_HEADS: Final = struct.Struct(">HBBBIBI")
"""A frame header followed by the prefix of the gRPC message in that frame."""


class MessageFault(Exception):
    """The stream fails with `status`, but the connection stays open."""

    def __init__(self, status: Status, reason: str) -> None:
        super().__init__(reason)
        self.status = status
        self.reason = reason


class MessageReader:
    """Splits a stream's DATA into messages. Holds one message at most, and the rest of the frame after it.

    A partial message is kept as the chunks in which it arrived, and is joined once when it is complete, because a
    growing buffer would be copied repeatedly. Small chunks are merged, because an object per chunk would take more
    memory than the data.
    """

    __slots__ = (
        "_buffered_bytes",
        "_chunks",
        "_compressed",
        "_encoding",
        "_max_bytes",
        "_size",
        "_small_chunks",
    )

    def __init__(self, max_bytes: int, encoding: bytes) -> None:
        self._size = -1  # size of the current message, or -1 if its prefix has not been read
        self._compressed = 0
        self._chunks: list[bytes] = []
        self._small_chunks = bytearray()  # received after _chunks
        self._buffered_bytes = 0  # bytes in _chunks and _small_chunks
        self._max_bytes = max_bytes
        self._encoding = encoding

    @property
    def partial_bytes(self) -> int:
        return self._buffered_bytes if self._size < 0 else self._buffered_bytes + PREFIX_BYTES

    def feed(self, data: bytes) -> list[bytes]:
        """Returns the messages that `data` completes. Raises MessageFault."""
        messages: list[bytes] = []
        if self._buffered_bytes:
            self._buffer(data)
            if self._buffered_bytes < (PREFIX_BYTES if self._size < 0 else self._size):
                return messages
            data = self._take_buffered()
        offset, end = 0, len(data)
        while True:
            if self._size < 0:
                if end - offset < PREFIX_BYTES:
                    break
                self._compressed, size = PREFIX.unpack_from(data, offset)
                if size > self._max_bytes:
                    raise _too_large(size, self._max_bytes)
                self._size = size
                offset += PREFIX_BYTES
            if end - offset < self._size:
                break
            message = data[offset : offset + self._size]  # no copy if it is all of data
            offset += self._size
            self._size = -1
            messages.append(self._decompressed(message) if self._compressed else message)
        if offset < end:
            self._buffer(data[offset:])
        return messages

    def _buffer(self, data: bytes) -> None:
        self._buffered_bytes += len(data)
        if len(data) < _CHUNK_BYTES_MIN:
            self._small_chunks += data
            return
        if self._small_chunks:
            self._chunks.append(bytes(self._small_chunks))
            self._small_chunks.clear()
        self._chunks.append(data)

    def _take_buffered(self) -> bytes:
        data = b"".join((*self._chunks, self._small_chunks))
        self._chunks.clear()
        self._small_chunks.clear()
        self._buffered_bytes = 0
        return data

    def _decompressed(self, message: bytes) -> bytes:
        """Decompresses a message. Stops one byte past the limit, because a small gzip message can expand enormously."""
        if self._encoding != b"gzip":
            raise MessageFault(Status.INTERNAL, "grpc: compressed flag set with identity or empty encoding")
        unpacker = zlib.decompressobj(wbits=31)  # 31 selects the gzip format
        try:
            plain = unpacker.decompress(message, self._max_bytes + 1)
        except zlib.error as error:
            raise MessageFault(Status.INTERNAL, f"grpc: failed to decompress the message: {error}") from None
        if len(plain) > self._max_bytes:
            raise _too_large(len(plain), self._max_bytes)
        if not unpacker.eof:  # a truncated message, whose checksum is missing
            raise MessageFault(Status.INTERNAL, "grpc: failed to decompress the message: unexpected EOF")
        return plain


def whole_messages(
    data: bytes, offset: int, stream: int, count_max: int, max_bytes: int
) -> tuple[list[bytes], int]:
    """Returns the messages in a stream's consecutive DATA frames from `offset`, and the offset after those frames.

    Reading continues as long as each frame holds exactly one message and has no flags, which is typical of small
    messages."""
    messages: list[bytes] = []
    end = len(data)
    while end - offset >= MESSAGE_HEADS.size and len(messages) < count_max:
        size_high, size_low, kind, flags, number, compressed, length = MESSAGE_HEADS.unpack_from(data, offset)
        size: int = size_high << 8 | size_low
        if (
            kind != DATA
            or flags
            or number != stream
            or compressed
            or length != size - PREFIX_BYTES
            or size > MAX_FRAME_BYTES
            or length > max_bytes
        ):
            break
        headers = data[offset : offset + MESSAGE_HEADS.size]
        frame_bytes = FRAME_BYTES + size
        # Following messages of the same length have identical headers, which need not be decoded again.
        while offset + frame_bytes <= end and len(messages) < count_max and data.startswith(headers, offset):
            messages.append(data[offset + MESSAGE_HEADS.size : offset + frame_bytes])
            offset += frame_bytes
        if offset + frame_bytes > end:
            break
    return messages, offset


def _too_large(size: int, limit: int) -> MessageFault:
    reason = f"grpc: received message larger than max ({size} vs. {limit})"
    return MessageFault(Status.RESOURCE_EXHAUSTED, reason)
