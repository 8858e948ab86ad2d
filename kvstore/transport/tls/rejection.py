"""Tells a client why its certificate is rejected, in the protocol that the client speaks.

The ssl module cannot send an alert after the handshake, and clients report a closed connection as a network failure.
"""

import asyncio
import json
from typing import cast
from urllib.parse import quote

import hpack

from kvstore.transport.wire import frames as h2

LIFETIME_S = 2.0
"""The seconds until the connection is closed. A client that has received a new certificate then reconnects with it."""
RECEIVED_BYTES_MAX = 128 << 10
"""The input limit, which also limits the output. HTTP/2's initial window allows 64 KiB of request bodies."""
_UNAUTHENTICATED = 16  # the gRPC status code
_PRIORITY_BYTES = 5  # the priority fields at the start of a HEADERS frame


class Rejection(asyncio.Protocol):
    """Fails every request: with UNAUTHENTICATED in gRPC, and with status 401 in HTTP."""

    def __init__(self, reason: str) -> None:
        self._reason = reason
        self._body = json.dumps({"code": _UNAUTHENTICATED, "message": reason}).encode() + b"\n"
        self._received = bytearray()
        self._parsed_bytes = 0
        self._header_block = b""
        self._decoder = hpack.Decoder()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._timer = asyncio.get_running_loop().call_later(LIFETIME_S, self._transport.abort)

    def connection_lost(self, exc: Exception | None) -> None:
        self._timer.cancel()

    def data_received(self, data: bytes) -> None:
        self._received += data
        if len(self._received) > RECEIVED_BYTES_MAX:
            self._transport.close()
        elif self._received.startswith(h2.PREFACE):
            try:
                self._read_frames()
            except hpack.HPACKError, IndexError:
                self._transport.abort()
        elif not self._parsed_bytes and not h2.PREFACE.startswith(self._received):
            self._parsed_bytes = len(self._received)
            self._transport.write(
                b"HTTP/1.1 401 Unauthorized\r\nContent-Type: application/json\r\nConnection: close\r\n"
                b"Content-Length: %d\r\n\r\n%s" % (len(self._body), self._body)
            )

    def _read_frames(self) -> None:
        if not self._parsed_bytes:
            self._parsed_bytes = len(h2.PREFACE)
            self._transport.write(h2.frame(h2.SETTINGS, 0, 0, b""))
        while len(self._received) >= (start := self._parsed_bytes + h2.FRAME_BYTES):
            size_high, size_low, kind, flags, stream = h2.FRAME.unpack_from(
                self._received, self._parsed_bytes
            )
            if (end := start + (size_high << 8 | size_low)) > len(self._received):
                return
            payload, self._parsed_bytes = bytes(self._received[start:end]), end
            if kind == h2.SETTINGS and not flags & h2.ACK:
                self._transport.write(h2.frame(h2.SETTINGS, h2.ACK, 0, b""))
            elif kind in (h2.HEADERS, h2.CONTINUATION):
                if flags & h2.PADDED:
                    payload = payload[1 : len(payload) - payload[0]]
                self._header_block += payload[_PRIORITY_BYTES:] if flags & h2.PRIORITY_FLAG else payload
                if flags & h2.END_HEADERS:
                    self._respond(stream)

    def _respond(self, stream: int) -> None:
        request, self._header_block = dict(self._decoder.decode(self._header_block, raw=True)), b""
        if request.get(b"content-type", b"").startswith(b"application/grpc"):
            headers = {":status": "200", "content-type": "application/grpc"}
            headers |= {"grpc-status": str(_UNAUTHENTICATED), "grpc-message": quote(self._reason, ' "/')}
            flags, body = h2.END_HEADERS | h2.END_STREAM, b""
        else:
            headers = {":status": "401", "content-type": "application/json"}
            flags, body = h2.END_HEADERS, h2.frame(h2.DATA, h2.END_STREAM, stream, self._body)
        # These fields stay out of the client's dynamic table, so the encoder needs no state.
        fields = [hpack.NeverIndexedHeaderTuple(*field) for field in headers.items()]
        block = hpack.Encoder().encode(fields, huffman=False)
        self._transport.write(h2.frame(h2.HEADERS, flags, stream, block) + body)
