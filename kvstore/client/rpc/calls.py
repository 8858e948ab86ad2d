"""One call as its connection sees it, and who is told of its answer. Pure.

waiting (number 0) ── the server allows one more ──► open ── trailers, a reset, the connection's end ──► ended
      └───────────────── cancel(), deadline ──────────┴─────────────────────────────────────────────────────┘
"""

from __future__ import annotations

from collections import deque
from typing import Protocol

from kvstore.client.transport.replies import Ending, Head
from kvstore.transport.wire.messages import MessageReader


class CallListener(Protocol):
    """Gets the response to a call."""

    def message(self, data: bytes) -> None: ...

    def ended(self, ending: Ending) -> None: ...

    def drained(self) -> None:
        """All that was given to send() is on its way, after some of it had to wait."""


class Call:
    """One stream. number: 0 while it waits for the server to allow one more."""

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
        self.block = block
        self.listener = listener
        self.deadline = deadline
        self.holds = holds
        self.number = 0
        self.window = 0  # the server's, for what we send
        self.pending: deque[memoryview] = deque()  # given to send(); drained() tells when nothing is left
        self.ends = False  # no message comes after those that are pending
        self.end_sent = False
        self.head: Head | None = None
        self.reader: MessageReader | None = None
        self.held = 0  # bytes of messages that the owner has not taken
        self.unacknowledged = 0  # bytes received without a WINDOW_UPDATE for them, held ones included
        self.has_ended = False
