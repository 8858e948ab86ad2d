"""The state of one RPC on a connection, and the listener that receives its response. Pure.

waiting (number 0) ── a stream slot becomes free ──► open ── trailers, a reset or a lost connection ───► ended
      └───────────────── cancel(), deadline ──────────┴─────────────────────────────────────────────────────┘
"""

from collections import deque
from typing import Protocol

from kvstore.client.transport.replies import Ending, Head
from kvstore.rpc import Status
from kvstore.transport.wire.messages import MessageReader


class CallListener(Protocol):
    """Receives the response to an RPC."""

    def message(self, data: bytes) -> None: ...

    def ended(self, ending: Ending) -> None: ...

    def drained(self) -> None:
        """Called when all data that send() had to queue has been written."""


class UnaryResponse:
    """The listener of a unary RPC. `ending` is None until the RPC has ended."""

    __slots__ = ("data", "ending", "is_single_message")

    def __init__(self) -> None:
        self.data: bytes | None = None
        self.ending: Ending | None = None
        self.is_single_message = True

    def message(self, data: bytes) -> None:
        self.is_single_message = self.data is None
        self.data = data

    def ended(self, ending: Ending) -> None:
        self.ending = ending

    def drained(self) -> None:
        pass

    def result(self, ending: Ending) -> tuple[Ending, bytes]:
        """Returns the final status and, if that is OK, the response."""
        if ending.status is not Status.OK:
            return ending, b""
        if self.data is None or not self.is_single_message:
            return Ending(Status.INTERNAL, "the server did not respond with exactly one message"), b""
        return ending, self.data


class Call:
    """One HTTP/2 stream. `number` is the stream ID, or 0 while the server's limit on streams keeps it waiting."""

    __slots__ = (
        "block",
        "deadline",
        "end_sent",
        "ends",
        "has_ended",
        "head",
        "held",
        "holds",
        "listener",
        "number",
        "pending",
        "reader",
        "unacknowledged",
        "window",
    )

    def __init__(self, block: bytes, listener: CallListener, deadline: float | None, holds: bool) -> None:
        self.block = block  # the request's header block, until it is sent
        self.listener = listener
        self.deadline = deadline
        self.holds = holds  # whether received messages count against the window until they are consumed
        self.number = 0
        self.window = 0  # the flow-control window for sending, in bytes
        self.pending: deque[memoryview] = deque()  # queued by send(); drained() reports when it is empty
        self.ends = False  # whether the pending messages are the last ones
        self.end_sent = False
        # The response's header block, once it has arrived.
        self.head: Head | None = None
        self.reader: MessageReader | None = None
        self.held = 0  # bytes of received messages that the application has not consumed yet
        self.unacknowledged = 0  # bytes received but not yet covered by a WINDOW_UPDATE, including `held`
        self.has_ended = False
