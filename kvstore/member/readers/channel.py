"""The messages between a member and one of its read processes: tuples of builtin types, which begin with their kind.

to the process     (LEND, id, handover)       the socket's descriptor has come on a socket for those
                   (ANSWER, number, applied index, durable index, term, is the only member, changes)
                   (RECALL,)                  give all connections back
to the member      (ASK, number, is linearizable)
                   (BACK, id, handover)       None: the connection has ended
                   (REPORT, seconds of CPU time so far, how many connections are idle, counts)
                   (LOG, level, message, fields)
"""

from __future__ import annotations

import asyncio
import marshal
from collections.abc import Callable
from struct import Struct
from typing import Any, Final, NamedTuple, cast

from kvstore.version import VERSION

PROTOCOL: Final = f"{VERSION}/2"
"""An upgrade replaces the files of a member that still runs, and a process started from the new ones must notice. So
any change of the messages needs another number."""
OTHER_VERSION: Final = 3  # its exit status then
LEND, ANSWER, RECALL, ASK, BACK, REPORT, LOG = range(7)
RANGE: Final = "/etcdserverpb.KV/Range"
UNKNOWN_INDEX: Final = -1
IDLE_AFTER_S: Final = 0.25  # of a connection
_SIZE: Final = Struct("=I")


class Settings(NamedTuple):
    """What a process is started with. limits: the fields of Limits. Times are the thresholds of warnings."""

    database: str
    map_bytes: int
    cluster_id: int
    member_id: int
    limits: dict[str, Any]
    exact_metrics: bool
    slow_call_s: float
    slow_read_s: float
    applied_fd: int  # of shared memory with the member's applied index
    channel_fd: int = -1
    sockets_fd: int = -1


class Channel(asyncio.Protocol):
    def __init__(self, handlers: dict[int, Callable[..., None]], on_end: Callable[[], None]) -> None:
        """handlers: by kind; called with the rest of a message."""
        self._handlers = handlers
        self._on_end = on_end
        self._transport: asyncio.Transport | None = None
        self._received = bytearray()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        self._on_end()

    def send(self, *message: Any) -> None:
        if self._transport is not None and not self._transport.is_closing():
            data = marshal.dumps(message)
            self._transport.write(_SIZE.pack(len(data)) + data)

    def data_received(self, data: bytes) -> None:
        received = self._received
        received += data
        while len(received) >= _SIZE.size and len(received) >= (
            end := _SIZE.size + _SIZE.unpack_from(received)[0]
        ):
            kind, *rest = marshal.loads(received[_SIZE.size : end])
            del received[:end]
            self._handlers[kind](*rest)
