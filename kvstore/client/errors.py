"""One tree of client errors. Each says whether its outcome is definite, and whether another member may do better.

definite:   the request certainly had no effect (or was a read), so repeating it is safe.
elsewhere:  the fault is this member's or this connection's, so another endpoint is worth a try.

A write goes to another endpoint only when its failure is both; a read has no effect, so elsewhere is enough.
from_ending() is the one place that decides, from how far the call came, its gRPC status and etcd's own string. What
it does not know it takes for unknown: a wrong guess there costs an error, the other way a write done twice.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, TypedDict, Unpack

from kvstore.client.transport.replies import Delivery, Ending
from kvstore.rpc import Status

if TYPE_CHECKING:
    from kvstore.client.results import Header

PREFIX = "etcdserver: "


def _no_header() -> Header:
    from kvstore.client.results import Header  # takes longer to load than all of this

    return Header()


_TEXTS: dict[str, type[ClientError]] = {}


class Declared(TypedDict, total=False):
    """What a class of errors has in common."""

    code: Status
    definite: bool
    elsewhere: bool


class ClientError(Exception):
    """Base of all errors of the client. message: the server's text, if it sent one."""

    code: Status = Status.UNKNOWN
    definite: bool = True
    elsewhere: bool = False

    def __init_subclass__(cls, *, text: str = "", **declared: Unpack[Declared]) -> None:
        """text: etcd's string without its prefix, or ours with it. Clients match on the string, not the code: several
        strings reach the wire under a code other than the one they are declared with."""
        super().__init_subclass__()
        for name, value in declared.items():
            setattr(cls, name, value)
        if text:
            _TEXTS[text] = cls

    def __init__(self, message: str = "", *, code: Status | None = None) -> None:
        super().__init__(message)
        self.message = message
        if code is not None:
            self.code = code


class OutcomeUnknown(ClientError, code=Status.UNAVAILABLE, definite=False):
    """A write was sent, but there was no response. It may have taken effect, or may still do so."""


class Unreachable(ClientError, code=Status.UNAVAILABLE, elsewhere=True):
    """No endpoint could be reached, so nothing was sent. reasons: the error of each endpoint. by_tls: a server
    answered, but the TLS settings of client and server do not match."""

    def __init__(
        self, message: str = "", *, reasons: Mapping[str, str] | None = None, by_tls: bool = False
    ) -> None:
        super().__init__(message)
        self.reasons = dict(reasons or {})
        self.by_tls = by_tls


class ConnectionLost(ClientError, code=Status.UNAVAILABLE, elsewhere=True):
    """The connection broke during a read. Reads can be repeated safely."""


class RequestTimeout(ClientError, code=Status.DEADLINE_EXCEEDED, elsewhere=True):
    """A read timed out. For writes, see OutcomeUnknown."""


class ClientClosed(ClientError, code=Status.CANCELLED):
    """The client was closed; nothing was sent."""


class NoLeader(ClientError, code=Status.UNAVAILABLE, elsewhere=True, text="no leader"):
    """The member knows no leader, and refused the request before it proposed it."""


class LeaderChanged(ClientError, code=Status.UNAVAILABLE, elsewhere=True, text="leader changed"):
    """The leader changed during a linearizable read."""


class TooManyRequests(ClientError, code=Status.RESOURCE_EXHAUSTED, elsewhere=True, text="too many requests"):
    """The member is overloaded, and did not propose the request."""


class NotProposed(ClientError, code=Status.UNAVAILABLE, elsewhere=True):
    """The member refused the request before it proposed it, for example because it is a learner or has an old
    version."""


_TEXTS |= dict.fromkeys(
    (
        *("not capable", "rpc not supported for learner", "unhealthy cluster", "raft proposal dropped"),
        "kvstore: read-only, since another cluster takes over; `kvctl alarm disarm` ends it",
        "kvstore: this member is still receiving the cluster's data; use another member, or retry later",
    ),
    NotProposed,
)


class NotLeader(ClientError, code=Status.FAILED_PRECONDITION, text="not leader"):
    """Only the leader can process this request."""


class InvalidRequest(ClientError, code=Status.INVALID_ARGUMENT):
    """The request is invalid, so repeating it does not help."""


class EmptyKey(InvalidRequest, text="key is not provided"):
    """A key is empty."""


class KeyNotFound(InvalidRequest, text="key not found"):
    """ignore_value or ignore_lease was used with a key that does not exist."""


class DuplicateKey(InvalidRequest, text="duplicate key given in txn request"):
    """A transaction writes the same key twice."""


class TooManyOperations(InvalidRequest, text="too many operations in txn request"):
    """A transaction has more operations than the server allows."""


class RequestTooLarge(InvalidRequest, text="request is too large"):
    """The request has more bytes than the server or this client allows."""


class Compacted(ClientError, code=Status.OUT_OF_RANGE, text="mvcc: required revision has been compacted"):
    """The requested revision was compacted. compact_revision: the oldest readable revision; 0 if unknown."""

    def __init__(self, message: str = "", *, compact_revision: int = 0, header: Header | None = None) -> None:
        super().__init__(message or PREFIX + "mvcc: required revision has been compacted")
        self.compact_revision = compact_revision
        self.header = header or _no_header()


class FutureRevision(
    ClientError, code=Status.OUT_OF_RANGE, text="mvcc: required revision is a future revision"
):
    """The requested revision does not exist yet."""


class LeaseTtlTooLarge(ClientError, code=Status.OUT_OF_RANGE, text="too large lease TTL"):
    """The requested TTL is longer than the server allows."""


class LeaseNotFound(ClientError, code=Status.NOT_FOUND, text="requested lease not found"):
    """The lease does not exist, or has ended."""


class LeaseLost(ClientError, code=Status.FAILED_PRECONDITION):
    """The lease of a lock, a leadership or a similar object ended early, because the store could not be reached for too
    long."""


class LeaseExists(ClientError, code=Status.FAILED_PRECONDITION, text="lease already exists"):
    """A lease with this ID exists already."""


class InstanceTaken(
    ClientError, code=Status.FAILED_PRECONDITION, text="kvstore: the instance is announced by somebody else"
):
    """Another process has announced an instance with this name."""


class MemberNotFound(ClientError, code=Status.NOT_FOUND, text="member not found"):
    """The cluster has no member with this ID."""


class NoSpace(
    ClientError, code=Status.RESOURCE_EXHAUSTED, definite=False, text="mvcc: database space exceeded"
):
    """The database is over its quota. Not definite: etcd may apply the write that crosses the quota and
    still answer this (its apply-time check), and the answer is the same as that of a refusal."""


class QuotaExceeded(ClientError, code=Status.RESOURCE_EXHAUSTED):
    """The quota of a prefix is exceeded. message: the limit (bytes, keys or requests per second) and its current
    use."""


class QuotaNotFound(ClientError, code=Status.NOT_FOUND, text="kvstore: no quota on this prefix"):
    """The prefix has no quota."""


class Corrupt(ClientError, code=Status.DATA_LOSS, text="corrupt cluster"):
    """The data of the members differ, so they refuse requests."""


class PermissionDenied(ClientError, code=Status.PERMISSION_DENIED):
    """The user has no permission for this request."""


class Unauthenticated(ClientError, code=Status.UNAUTHENTICATED):
    """The server does not accept the client's login."""


class InvalidAuthToken(Unauthenticated, text="invalid auth token"):
    """The member does not know the token, or the token has expired."""


class NoUserName(InvalidRequest, text="user name is empty"):
    """The server requires a user, and this client has none."""


class AuthenticationFailed(InvalidRequest, text="authentication failed, invalid user ID or password"):
    """There is no such user, or the password is wrong; the server does not say which."""


class AuthStoreOld(InvalidRequest, text="revision of auth store is old"):
    """The token was made before its user changed; with etcd, before any user or role did."""


class AuthNotEnabled(ClientError, code=Status.FAILED_PRECONDITION, text="authentication is not enabled"):
    """The cluster has no authentication to log in to."""


class Unimplemented(ClientError, code=Status.UNIMPLEMENTED):
    """The server does not have this method. It may be an older etcd, or the method exists only in kvstore."""


class WatchCanceled(ClientError, code=Status.CANCELLED):
    """The server ended the watch. refused: it did not start the watch at all."""

    def __init__(self, reason: str = "", *, refused: bool = False, header: Header | None = None) -> None:
        super().__init__(reason or "watch canceled by the server")
        self.reason = reason
        self.refused = refused
        self.header = header or _no_header()


_CODES: dict[Status, type[ClientError]] = {
    Status.INVALID_ARGUMENT: InvalidRequest,
    Status.PERMISSION_DENIED: PermissionDenied,
    Status.UNAUTHENTICATED: Unauthenticated,
    Status.UNIMPLEMENTED: Unimplemented,
}

# The codes under which a request may have been carried out: the transport's own, and the server's for
# "request timed out" and "server stopped", which etcd sends after the proposal as well as before it.
_UNSETTLED = frozenset(
    (
        Status.CANCELLED,
        Status.UNKNOWN,
        Status.DEADLINE_EXCEEDED,
        Status.ABORTED,
        Status.INTERNAL,
        Status.UNAVAILABLE,
        Status.DATA_LOSS,
        Status.RESOURCE_EXHAUSTED,
    )
)

# The message size limit, as a server on grpc-go (or ours) and one on grpcio words it.
_NEVER_TAKEN = ("grpc: received message larger", "SERVER: Received message larger")

_OVER_QUOTA = "kvstore: quota on "  # ours


def from_reason(reason: str) -> ClientError | None:
    """The error that a watch was cancelled for, as far as a new token could help against it."""
    for text in ("invalid auth token", "user name is empty", "revision of auth store is old"):
        if reason.endswith(PREFIX + text):
            return _TEXTS[text](PREFIX + text)
    return None


def may_pass(error: ClientError) -> bool:
    """Whether to go on after an error of a store that has worked: its password may be changed, and changed back."""
    return error.elsewhere or isinstance(error, (AuthenticationFailed, Unauthenticated))


def from_ending(ending: Ending, *, write: bool) -> ClientError:
    """The error for one call that ended with another status than OK."""
    if ending.delivery is Delivery.UNSENT:
        return Unreachable(ending.text)
    if ending.delivery is Delivery.REFUSED:
        return NotProposed(ending.text)
    return from_status(ending.status, ending.text, write=write)


def from_status(code: Status, details: str | None, *, write: bool) -> ClientError:
    """The error for one call that ended with this status. write: the request may have an effect, so what is unclear
    is unknown."""
    text = details or ""
    known = _TEXTS.get(text.removeprefix(PREFIX))
    if known is not None:
        error = known(text)
        if known is not Compacted:
            error.code = code
        return error
    if code is Status.RESOURCE_EXHAUSTED and text.startswith(_NEVER_TAKEN):
        return RequestTooLarge(text, code=code)
    if code is Status.RESOURCE_EXHAUSTED and text.startswith(_OVER_QUOTA):
        return QuotaExceeded(text, code=code)
    if code in _UNSETTLED:
        if write:
            return OutcomeUnknown(text or code.name, code=code)
        if code is Status.DATA_LOSS or "larger than max" in text:
            return ClientError(text, code=code)
        timed_out = code is Status.DEADLINE_EXCEEDED or "timed out" in text
        return (RequestTimeout if timed_out else ConnectionLost)(text or code.name, code=code)
    return _CODES.get(code, ClientError)(text, code=code)


def repeatable(error: ClientError, *, write: bool) -> bool:
    """May the request be sent again, to another endpoint?"""
    return error.elsewhere and (error.definite or not write)
