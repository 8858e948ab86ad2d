"""The history of a run: the clients' requests and responses, and every revision, lease and compaction.

A history may come from a simulation or from a real cluster, and this module depends on neither. There are two clocks.
`order` and fields such as `invoked` are sequence numbers that totally order the events of the run. Fields that end in
_s are times in seconds, which only the lease checks need.
"""

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from kvstore.pb.etcdserverpb_pb2 import WatchCreateRequest, WatchResponse

FOREVER = 1 << 62
"""A sequence number or time that is later than any event."""


class KeyValue(NamedTuple):
    """One version of one key. Version 0 marks a tombstone, which has only a key and a mod_revision."""

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int

    @property
    def deleted(self) -> bool:
        return not self.version


class Revision(NamedTuple):
    """A revision with its changes, and the moment at which it first existed on any member."""

    number: int
    events: tuple[KeyValue, ...]
    order: int
    at_s: float


class LeaseStart(NamedTuple):
    """A lease was granted."""

    lease: int
    ttl_s: int
    order: int
    at_s: float


class LeaseEnd(NamedTuple):
    """A lease expired or was revoked. `revision` is the revision that deleted its keys, or 0 if it had none."""

    lease: int
    revision: int
    order: int
    at_s: float
    expired: bool


class Compaction(NamedTuple):
    revision: int
    order: int


@dataclass(slots=True)
class Operation:
    """One unary RPC of a client. str() shows the request and its outcome in one line."""

    client: str
    invoked: int
    returned: int  # FOREVER: there was no response
    request: Any
    response: Any = None  # without its header
    revision: int = 0  # from the response's header
    # The name of a class in kvstore/errors.py, or "unknown" if the request may or may not have taken effect.
    error: str = ""
    invoked_s: float = 0.0
    returned_s: float = 0.0

    @property
    def is_unknown(self) -> bool:
        return self.error == "unknown"

    @property
    def succeeded(self) -> bool:
        return not self.error

    def __str__(self) -> str:
        returned = "?" if self.returned == FOREVER else str(self.returned)
        request = f"{type(self.request).__name__}({shorten(self.request)})"
        outcome = self.error or f"revision {self.revision} {shorten(self.response)}"
        return f"{self.client} [{self.invoked}..{returned}] {request} -> {outcome}"


class Received(NamedTuple):
    """A response that a watch received, and the sequence number at which the member sent it."""

    response: WatchResponse
    sent: int


@dataclass(slots=True)
class WatchRecord:
    """One watch and all its responses. If `complete` is true, the watch stayed open until the end of the run, when no
    events were in flight, so it must have received every event."""

    name: str
    request: WatchCreateRequest
    requested: int
    responses: list[Received] = field(default_factory=list)
    complete: bool = False


@dataclass(slots=True)
class Renewal:
    """A keep-alive request that received a response. A `ttl_s` of 0 means that the lease does not exist."""

    lease: int
    ttl_s: int
    sent: int
    answered: int
    sent_s: float
    answered_s: float


@dataclass(slots=True)
class History:
    """Everything that was recorded during one run, as input for the checkers."""

    log: list[Revision] = field(default_factory=list)  # every revision, ascending
    # Whether unrelated clients also write to the store. Their revisions are missing from the log, or have no events.
    shared: bool = False
    # The last revision that was collected, if the run ended before the log was complete.
    log_ends_at: int | None = None
    operations: list[Operation] = field(default_factory=list)
    watches: list[WatchRecord] = field(default_factory=list)
    renewals: list[Renewal] = field(default_factory=list)
    lease_starts: list[LeaseStart] = field(default_factory=list)
    lease_ends: list[LeaseEnd] = field(default_factory=list)
    compactions: list[Compaction] = field(default_factory=list)
    # The times of elections. A new leader resets every lease to its full TTL.
    elections_s: list[float] = field(default_factory=list)
    ended_s: float = 0.0
    healthy_since_s: float = FOREVER  # the time after which there were no faults
    # Speed of the fastest member's clock, relative to the seconds of this history.
    clock_rate_max: float = 1.0


class Violation(AssertionError):
    """A history that a correct store cannot produce. `name` is the property that was violated."""

    def __init__(self, name: str, text: str) -> None:
        super().__init__(f"{name}: {text}")
        self.name, self._text = name, text

    def __reduce__(self) -> Any:
        return Violation, (self.name, self._text)


def shorten(message: object) -> str:
    """Returns a protobuf message as one line of at most 300 characters."""
    return " ".join(str(message).split())[:300]
