"""A connection that sends the same frames as etcd's Go client, where they affect the CPU time of a server."""

import asyncio
from random import Random

from hpack import Encoder

from benchmarks.harness.raw_client import RawConnection
from kvstore.transport.wire.frames import ACK, PING, U32, WINDOW_UPDATE, frame

TIMEOUT_US = 34_000_000
"""The deadline that the Kubernetes API server gives to a write, in microseconds."""


class GoConnection(RawConnection):
    """Compresses headers with HPACK's dynamic table, sends the remaining time of a deadline with every unary request,
    and writes the frames of one event-loop iteration together."""

    def __init__(self, host: str) -> None:
        super().__init__(host)
        self._encoder = Encoder()
        self._random = Random(0)
        self._is_pinging = False
        self._unsent: list[bytes] = []

    def ping(self) -> None:
        """Sends what grpc-go sends after it has received data, to estimate the bandwidth-delay product. Does
        nothing if a PING is unanswered or no data has arrived, because servers reject such PINGs."""
        if self._is_pinging or not self._received:
            return
        self._write(frame(WINDOW_UPDATE, 0, 0, U32.pack(self._received)))
        self._is_pinging, self._received = True, 0
        self._write(frame(PING, 0, 0, bytes((2, 4, 16, 16, 9, 14, 7, 7))))

    def _frame(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == PING and flags & ACK:
            self._is_pinging = False
        super()._frame(kind, flags, stream, payload)

    def _headers(self, path: str) -> bytes:
        fields = [
            (":method", "POST"),
            (":scheme", self.scheme),
            (":path", path),
            (":authority", self._authority),
            ("content-type", "application/grpc"),
            ("user-agent", "grpc-go/1.72.1"),
            ("te", "trailers"),
        ]
        if not path.endswith("/Watch"):
            fields.append(("grpc-timeout", f"{TIMEOUT_US - self._random.randrange(100, 5_000)}u"))
        return self._encoder.encode(fields)

    def _write(self, data: bytes) -> None:
        if not self._unsent:
            asyncio.get_running_loop().call_soon(self._flush)
        self._unsent.append(data)

    def _flush(self) -> None:
        data, self._unsent = b"".join(self._unsent), []
        if not self._transport.is_closing():
            super()._write(data)
