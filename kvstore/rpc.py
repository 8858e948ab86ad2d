"""The interface between transports and services.

A service is a table from gRPC path to method, independent of the transport: kvstore/transport/wire calls these
methods in production, and tests mount the same tables on grpc.aio. Everything runs on one event loop, as plain
callbacks: a task and a future would cost more than a whole put.

    unary:   The transport calls UnaryHandler(call, request). The service calls call.reply(message) or
             call.fail(status, text), at once or later.
    stream:  The transport calls StreamOpener(call), which returns a StreamHandler. Then it calls
             handler.message(data) for each message, and .half_closed() or .cancelled().
             The service calls call.send(message) and call.finish().
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Final, Protocol

from kvstore.shared.meters import Usage

GATEWAY: Final = "grpcgateway-accept"
"""Request metadata, as in etcd: somebody passes this call on for others. A certificate on the connection is that of the
gateway or relay, and its common name is not the user."""


class Status(IntEnum):
    """gRPC status codes (https://grpc.github.io/grpc/core/md_doc_statuscodes.html)."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class UnaryCall(Protocol):
    """A unary call. The service ends it with either reply() or fail(). If the client has cancelled it, both do
    nothing."""

    @property
    def metadata(self) -> Mapping[str, str]:
        """Request metadata. Names are in lower case; of several values the first counts; binary ones (-bin) are still
        base64."""

    @property
    def common_name(self) -> str:
        """The common name of the client's verified certificate, or ""."""

    def author(self, user: str = "") -> bytes:
        """Who makes the call, for the log of changes (shared/author.py)."""

    @property
    def deadline(self) -> float | None:
        """Event-loop time in seconds at which the transport answers DEADLINE_EXCEEDED by itself."""

    @property
    def cancelled(self) -> bool: ...

    def when_cancelled(self, tell: Callable[[], None]) -> None:
        """Calls tell() once if the client cancels or disconnects before the call has ended. For services that hold
        something while they wait."""

    @property
    def congested(self) -> bool:
        """Whether many replies to this client are still unsent. A service should then wait for when_room() before it
        produces a large reply, so that memory stays bounded."""

    def when_room(self, go_on: Callable[[], None]) -> None:
        """Calls go_on() when the client has read enough; never if it disconnects before."""

    @property
    def client(self) -> Hashable:
        """The same for all calls of one connection."""

    usage: Usage
    """Of this client. Replaced when its user is known."""

    def reply(self, message: bytes) -> None:
        """Ends the call with OK and this encoded message."""

    def reply_in_parts(self, parts: Sequence[bytes]) -> None:
        """As reply(), for a message in parts that follow one another. A large one is not copied as a whole."""

    def fail(self, status: int, message: str) -> None:
        """Ends the call with a status other than OK."""


class StreamCall(Protocol):
    """A streaming call, as the service uses it."""

    @property
    def metadata(self) -> Mapping[str, str]: ...

    @property
    def common_name(self) -> str: ...

    def author(self, user: str = "") -> bytes: ...

    @property
    def deadline(self) -> float | None: ...

    @property
    def cancelled(self) -> bool: ...

    @property
    def client(self) -> Hashable:
        """The same for all calls of one connection."""

    usage: Usage

    @property
    def buffered_bytes(self) -> int:
        """Bytes passed to send() that are not on the socket yet. A handler that can produce any amount must stop at a
        limit of its own, and continue when StreamHandler.drained() is called."""

    def send(self, message: bytes) -> None:
        """Queues one encoded message. Does nothing after cancellation."""

    def send_in_parts(self, parts: Sequence[bytes]) -> None:
        """As send(), for a message in parts that follow one another. A large one is not copied as a whole."""

    def send_all(self, messages: Sequence[bytes | bytearray]) -> None:
        """Queues several encoded messages at once, for less than send() takes for each."""

    def finish(self, status: int = 0, message: str = "") -> None:
        """Ends the stream with trailers."""


class StreamHandler(Protocol):
    """A service's callbacks for one streaming call."""

    def message(self, data: bytes) -> None:
        """A complete request message has arrived."""

    def half_closed(self) -> None:
        """The client will send no more; it may still be listening."""

    def cancelled(self) -> None:
        """The call has ended early: reset, connection lost or deadline. Called at most once, and never after
        finish()."""

    def drained(self) -> None:
        """buffered_bytes fell to zero after having been above it."""


class BatchHandler(StreamHandler, Protocol):
    """A stream handler that can take many messages at once. Where the transport has only one, it calls message()."""

    def messages(self, batch: list[bytes]) -> None:
        """Complete request messages that have arrived together, in order."""


UnaryHandler = Callable[[UnaryCall, bytes], None]
StreamOpener = Callable[[StreamCall], StreamHandler]


@dataclass(frozen=True)
class UnaryMethod:
    handler: UnaryHandler


@dataclass(frozen=True)
class StreamMethod:
    """A method with a stream in at least one direction. If only the server streams, its one request arrives by
    message(). A BatchHandler may get its messages by messages()."""

    opener: StreamOpener


Methods = Mapping[str, UnaryMethod | StreamMethod]
"""Path, such as "/etcdserverpb.KV/Put", to method."""
