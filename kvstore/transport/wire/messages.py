"""gRPC's framing of messages in a stream: one flag byte, four bytes of length, the message."""

from __future__ import annotations

import struct
import zlib
from typing import Final

from kvstore.rpc import Status
from kvstore.transport.wire.frames import DATA, FRAME_BYTES, MAX_FRAME_BYTES

PREFIX: Final = struct.Struct(">BI")
PREFIX_BYTES: Final = PREFIX.size
_PIECE_BYTES_MIN: Final = 1024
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

    __slots__ = ("_compressed", "_encoding", "_held", "_max_bytes", "_pieces", "_size", "_small")

    def __init__(self, max_bytes: int, encoding: bytes) -> None:
        self._size = -1  # size of the current message, or -1 if its prefix has not been read
        self._compressed = 0
        self._pieces: list[bytes] = []
        self._small = bytearray()  # received after _pieces
        self._held = 0  # bytes in _pieces and _small
        self._max_bytes = max_bytes
        self._encoding = encoding

    @property
    def partial_bytes(self) -> int:
        return self._held if self._size < 0 else self._held + PREFIX_BYTES

    def feed(self, data: bytes) -> list[bytes]:
        """Returns the messages that `data` completes. Raises MessageFault."""
        messages: list[bytes] = []
        if self._held:
            self._keep(data)
            if self._held < (PREFIX_BYTES if self._size < 0 else self._size):
                return messages
            data = self._take()
        at, end = 0, len(data)
        while True:
            if self._size < 0:
                if end - at < PREFIX_BYTES:
                    break
                self._compressed, size = PREFIX.unpack_from(data, at)
                if size > self._max_bytes:
                    raise _too_large(size, self._max_bytes)
                self._size = size
                at += PREFIX_BYTES
            if end - at < self._size:
                break
            message = data[at : at + self._size]  # no copy if it is all of data
            at += self._size
            self._size = -1
            messages.append(self._decompressed(message) if self._compressed else message)
        if at < end:
            self._keep(data[at:])
        return messages

    def _keep(self, data: bytes) -> None:
        self._held += len(data)
        if len(data) < _PIECE_BYTES_MIN:
            self._small += data
            return
        if self._small:
            self._pieces.append(bytes(self._small))
            self._small.clear()
        self._pieces.append(data)

    def _take(self) -> bytes:
        data = b"".join((*self._pieces, self._small))
        self._pieces.clear()
        self._small.clear()
        self._held = 0
        return data

    def _decompressed(self, message: bytes) -> bytes:
        """Decompresses a message. Stops one byte past the limit, because a small gzip message can expand enormously."""
        if self._encoding != b"gzip":
            raise MessageFault(Status.INTERNAL, "grpc: compressed flag set with identity or empty encoding")
        unpacker = zlib.decompressobj(wbits=31)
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
    data: bytes, at: int, stream: int, count_max: int, max_bytes: int
) -> tuple[list[bytes], int]:
    """Returns the messages in a stream's consecutive DATA frames from offset `at`, and the offset after those frames.

    Reading continues as long as each frame holds exactly one message and has no flags, which is typical of small
    messages."""
    messages: list[bytes] = []
    end = len(data)
    while end - at >= MESSAGE_HEADS.size and len(messages) < count_max:
        high, low, kind, flags, number, compressed, length = MESSAGE_HEADS.unpack_from(data, at)
        size: int = high << 8 | low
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
        heads = data[at : at + MESSAGE_HEADS.size]
        step = FRAME_BYTES + size
        # Following messages of the same length have identical headers, which need not be decoded again.
        while at + step <= end and len(messages) < count_max and data.startswith(heads, at):
            messages.append(data[at + MESSAGE_HEADS.size : at + step])
            at += step
        if at + step > end:
            break
    return messages, at


def _too_large(size: int, limit: int) -> MessageFault:
    reason = f"grpc: received message larger than max ({size} vs. {limit})"
    return MessageFault(Status.RESOURCE_EXHAUSTED, reason)
