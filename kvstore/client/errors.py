"""The client's exception hierarchy. Two attributes of each error determine whether a request can be retried.

definite:   the request certainly had no effect (or was a read), so retrying it is safe.
elsewhere:  the failure is specific to this member or connection, so another endpoint may succeed.

A write is retried on another endpoint only if both are true. A read has no effect, so `elsewhere` is enough.
from_ending() classifies a failed RPC by whether the request was delivered, by its gRPC status and by etcd's error
string. It treats the outcome of an unrecognized failure as unknown: at worst, the caller gets an avoidable error,
whereas a retry could apply a write twice.
"""

from collections.abc import Mapping
from typing import TypedDict, Unpack

from kvstore.client.transport.replies import Delivery, Ending
from kvstore.rpc import Status
lazy from kvstore.client.results import Header

PREFIX = "etcdserver: "


def _no_header() -> Header:
    return Header()


_CLASS_BY_TEXT: dict[str, type[ClientError]] = {}


class Declared(TypedDict, total=False):
    """The attributes that an error class sets through keywords in its class definition."""

    code: Status
    definite: bool
    elsewhere: bool


class ClientError(Exception):
    """The base class of all client errors. `message` is the server's error text, if it sent one. After
    "permission denied", `advice` names the permission that the request needs, and str() includes it."""

    advice: str = ""
    code: Status = Status.UNKNOWN
    # Whether the request certainly had no effect.
    definite: bool = True
    # Whether the request may succeed on another endpoint.
    elsewhere: bool = False
    # The address at which the request failed, if the endpoint's host name has several.
    _address: str | tuple[str, int] | None = None

    def __init_subclass__(cls, *, text: str = "", **declared: Unpack[Declared]) -> None:
        """Registers the class for `text`, which is etcd's error string without its prefix, or kvstore's with its
        prefix.

        Errors are matched by string and not by status code, because etcd sends several errors with a different code
        than the one that it declares for them."""
        super().__init_subclass__()
        for name, value in declared.items():
            setattr(cls, name, value)
        if text:
            _CLASS_BY_TEXT[text] = cls

    def __init__(self, message: str = "", *, code: Status | None = None) -> None:
        super().__init__(message)
        self.message = message
        if code is not None:
            self.code = code

    def __str__(self) -> str:
        return f"{self.message}; {self.advice}" if self.advice else super().__str__()


class OutcomeUnknown(ClientError, code=Status.UNAVAILABLE, definite=False):
    """A write was sent, but there was no response. It may have taken effect, or may still do so."""


class Unreachable(ClientError, code=Status.UNAVAILABLE, elsewhere=True):
    """No endpoint could be reached, so nothing was sent. `reasons` maps each endpoint to its error. `by_tls` is true if
    a server responded, but the TLS settings of client and server do not match."""

    def __init__(
        self, message: str = "", *, reasons: Mapping[str, str] | None = None, by_tls: bool = False
    ) -> None:
        super().__init__(message)
        self.reasons = dict(reasons or {})
        self.by_tls = by_tls


class ConnectionLost(ClientError, code=Status.UNAVAILABLE, elsewhere=True):
    """The connection was lost during a read. Reads can be retried safely."""


class RequestTimeout(ClientError, code=Status.DEADLINE_EXCEEDED, elsewhere=True):
    """A read timed out. A write that times out raises `OutcomeUnknown` instead."""


class ClientClosed(ClientError, code=Status.CANCELLED):
    """The client was closed; nothing was sent."""


class NoLeader(ClientError, code=Status.UNAVAILABLE, elsewhere=True, text="no leader"):
    """The member has no leader, and rejected the request without proposing it."""


class LeaderChanged(ClientError, code=Status.UNAVAILABLE, elsewhere=True, text="leader changed"):
    """The leader changed during a linearizable read."""


class TooManyRequests(ClientError, code=Status.RESOURCE_EXHAUSTED, elsewhere=True, text="too many requests"):
    """The member is overloaded, and did not propose the request."""


class NotProposed(ClientError, code=Status.UNAVAILABLE, elsewhere=True):
    """The member rejected the request without proposing it, for example because it is a learner or runs an old
    version."""


_CLASS_BY_TEXT |= dict.fromkeys(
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
    """The request is invalid, so retrying does not help."""


class EmptyKey(InvalidRequest, text="key is not provided"):
    """A key is empty."""


class KeyNotFound(InvalidRequest, text="key not found"):
    """`ignore_value` or `ignore_lease` was used with a key that does not exist."""


class DuplicateKey(InvalidRequest, text="duplicate key given in txn request"):
    """A transaction writes the same key twice."""


class TooManyOperations(InvalidRequest, text="too many operations in txn request"):
    """A transaction has more operations than the server allows."""


class RequestTooLarge(InvalidRequest, text="request is too large"):
    """The request exceeds the size limit of the server or of this client."""


class Compacted(ClientError, code=Status.OUT_OF_RANGE, text="mvcc: required revision has been compacted"):
    """The requested revision was compacted. `compact_revision` is the oldest readable revision, or 0 if unknown."""

    def __init__(self, message: str = "", *, compact_revision: int = 0, header: Header | None = None) -> None:
        super().__init__(message or PREFIX + "mvcc: required revision has been compacted")
        self.compact_revision = compact_revision
        self.header = header or _no_header()


class StoreReplaced(Compacted):
    """The store was restored from a backup or replaced by another one, so its history no longer continues from what the
    watch has delivered. As after a compaction, read the keys again. `compact_revision` is the store's revision."""


class FutureRevision(
    ClientError, code=Status.OUT_OF_RANGE, text="mvcc: required revision is a future revision"
):
    """The requested revision does not exist yet."""


class LeaseTtlTooLarge(ClientError, code=Status.OUT_OF_RANGE, text="too large lease TTL"):
    """The requested TTL is longer than the server allows."""


class LeaseNotFound(ClientError, code=Status.NOT_FOUND, text="requested lease not found"):
    """The lease does not exist. It may have expired or been revoked."""


class LeaseLost(ClientError, code=Status.FAILED_PRECONDITION):
    """A lock, a leadership or a similar object was lost, because its lease expired or its key was deleted."""


class LeaseExists(ClientError, code=Status.FAILED_PRECONDITION, text="lease already exists"):
    """A lease with this ID already exists."""


class InstanceTaken(
    ClientError, code=Status.FAILED_PRECONDITION, text="kvstore: the instance is announced by somebody else"
):
    """Another process has announced an instance with this name."""


class MemberNotFound(ClientError, code=Status.NOT_FOUND, text="member not found"):
    """The cluster has no member with this ID."""


class NoSpace(
    ClientError, code=Status.RESOURCE_EXHAUSTED, definite=False, text="mvcc: database space exceeded"
):
    """The database exceeds its quota. The outcome is unknown, because etcd may apply the write that crosses the quota
    and still return this error, exactly as if it had rejected the write."""


class QuotaExceeded(ClientError, code=Status.RESOURCE_EXHAUSTED):
    """The quota of a prefix is exceeded. `message` gives the limit (bytes, keys or requests per second) and the current
    usage."""


class QuotaNotFound(ClientError, code=Status.NOT_FOUND, text="kvstore: no quota on this prefix"):
    """The prefix has no quota."""


class Corrupt(ClientError, code=Status.DATA_LOSS, text="corrupt cluster"):
    """The members' data is inconsistent, so they reject requests."""


class PermissionDenied(ClientError, code=Status.PERMISSION_DENIED):
    """The user has no permission for this request."""


class Unauthenticated(ClientError, code=Status.UNAUTHENTICATED):
    """The server does not accept the client's login."""


class InvalidAuthToken(Unauthenticated, text="invalid auth token"):
    """The member does not recognize the token, or the token has expired."""


class NoUserName(InvalidRequest, text="user name is empty"):
    """The server requires a user, and this client has none."""


class AuthenticationFailed(InvalidRequest, text="authentication failed, invalid user ID or password"):
    """There is no such user, or the password is wrong; the server does not say which."""


class AuthStoreOld(InvalidRequest, text="revision of auth store is old"):
    """The token was issued before its user was changed. etcd invalidates tokens when any user or role changes."""


class AuthNotEnabled(ClientError, code=Status.FAILED_PRECONDITION, text="authentication is not enabled"):
    """The client tried to log in, but authentication is not enabled."""


class Unimplemented(ClientError, code=Status.UNIMPLEMENTED):
    """The server does not implement this method. It may be an older etcd, or the method may exist only in kvstore."""


class WatchCanceled(ClientError, code=Status.CANCELLED):
    """The server canceled the watch. `refused` is true if the server rejected the watch instead of starting it."""

    def __init__(self, reason: str = "", *, refused: bool = False, header: Header | None = None) -> None:
        super().__init__(reason or "watch canceled by the server")
        self.reason = reason
        self.refused = refused
        self.header = header or _no_header()


_CLASS_BY_CODE: dict[Status, type[ClientError]] = {
    Status.INVALID_ARGUMENT: InvalidRequest,
    Status.PERMISSION_DENIED: PermissionDenied,
    Status.UNAUTHENTICATED: Unauthenticated,
    Status.UNIMPLEMENTED: Unimplemented,
}

# With these codes, a request may have been executed. They are the transport's codes, and the server's codes for
# "request timed out" and "server stopped", which etcd sends both before and after it has proposed a request.
_AMBIGUOUS_CODES = frozenset(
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

# How grpc-go (and kvstore) and grpcio report a message that exceeds the size limit.
_TOO_LARGE_TEXTS = ("grpc: received message larger", "SERVER: Received message larger")

_OVER_QUOTA = "kvstore: quota on "  # sent only by kvstore


def from_reason(reason: str) -> ClientError | None:
    """Returns the error for a watch's cancel reason if a new token could resolve it, and otherwise None."""
    for text in ("invalid auth token", "user name is empty", "revision of auth store is old"):
        if reason.endswith(PREFIX + text):
            return _CLASS_BY_TEXT[text](PREFIX + text)
    return None


def may_pass(error: ClientError) -> bool:
    """Returns whether an error may be transient, so that the caller should keep retrying. The function assumes that
    earlier requests to the store have succeeded. Authentication errors count as transient, because a password may be
    changed and then changed back."""
    return error.elsewhere or isinstance(error, (AuthenticationFailed, Unauthenticated))


def from_ending(ending: Ending, *, write: bool) -> ClientError:
    """Returns the error for an RPC that ended with a status other than OK."""
    if ending.delivery is Delivery.UNSENT:
        return Unreachable(ending.text)
    if ending.delivery is Delivery.REFUSED:
        return NotProposed(ending.text)
    return from_status(ending.status, ending.text, write=write)


def from_status(code: Status, details: str | None, *, write: bool) -> ClientError:
    """Returns the error for an RPC that ended with this status. If `write` is true, the request may have had an effect,
    so an ambiguous status becomes OutcomeUnknown."""
    text = details or ""
    error_class = _CLASS_BY_TEXT.get(text.removeprefix(PREFIX))
    if error_class is not None:
        error = error_class(text)
        if error_class is not Compacted:
            error.code = code
        return error
    if code is Status.RESOURCE_EXHAUSTED and text.startswith(_TOO_LARGE_TEXTS):
        return RequestTooLarge(text, code=code)
    if code is Status.RESOURCE_EXHAUSTED and text.startswith(_OVER_QUOTA):
        return QuotaExceeded(text, code=code)
    if code in _AMBIGUOUS_CODES:
        if write:
            return OutcomeUnknown(text or code.name, code=code)
        if code is Status.DATA_LOSS or "larger than max" in text:
            return ClientError(text, code=code)
        timed_out = code is Status.DEADLINE_EXCEEDED or "timed out" in text
        return (RequestTimeout if timed_out else ConnectionLost)(text or code.name, code=code)
    return _CLASS_BY_CODE.get(code, ClientError)(text, code=code)


def repeatable(error: ClientError, *, write: bool) -> bool:
    """Returns whether the request may be retried on another endpoint."""
    return error.elsewhere and (error.definite or not write)
