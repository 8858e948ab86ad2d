"""The errors of requests, with what clients get for each: a gRPC status, and a text that clients of etcd match on.
Source: etcd's api/v3rpc/rpctypes; docs/reference/compatibility.md lists the differences. Where etcd returns Unknown by
accident (too many requests), the code it declares is used.

If an error is `definite`, the request had no effect, and repeating it is safe. Otherwise it may have taken effect, as
a write that timed out; no part of this project repeats such a request by itself.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.rpc import Status, UnaryCall


class StoreError(Exception):
    """Base class of all errors of requests."""

    definite = True
    status = Status.FAILED_PRECONDITION
    text = ""

    def __init_subclass__(cls, text: str = "", status: Status | None = None) -> None:
        super().__init_subclass__()
        cls.text, cls.status = text or cls.text, cls.status if status is None else status


class InvalidRequest(StoreError, status=Status.INVALID_ARGUMENT):
    """The request itself is wrong."""


class MalformedRequest(StoreError, status=Status.INTERNAL):
    """It cannot be decoded. The text is grpc-go's."""

    def __init__(self, problem: Exception) -> None:
        super().__init__(problem)
        self.text = f"grpc: error unmarshalling request: {problem}"


class EmptyKey(InvalidRequest, text="etcdserver: key is not provided"): ...


class KeyNotFound(InvalidRequest, text="etcdserver: key not found"):
    """ignore_value or ignore_lease was used with a key that does not exist, or a transaction has an empty operation."""


class ValueProvided(InvalidRequest, text="etcdserver: value is provided"): ...


class LeaseProvided(InvalidRequest, text="etcdserver: lease is provided"): ...


class TooManyOperations(InvalidRequest, text="etcdserver: too many operations in txn request"): ...


class DuplicateKey(InvalidRequest, text="etcdserver: duplicate key given in txn request"): ...


class InvalidSortOption(InvalidRequest, text="etcdserver: invalid sort option"): ...


class RequestTooLarge(InvalidRequest, text="etcdserver: request is too large"): ...


class Compacted(
    StoreError, text="etcdserver: mvcc: required revision has been compacted", status=Status.OUT_OF_RANGE
):
    def __init__(self, compact_revision: int = 0) -> None:
        super().__init__(compact_revision)
        self.compact_revision = compact_revision


class FutureRevision(
    StoreError, text="etcdserver: mvcc: required revision is a future revision", status=Status.OUT_OF_RANGE
): ...


class LeaseTtlTooLarge(StoreError, text="etcdserver: too large lease TTL", status=Status.OUT_OF_RANGE): ...


class LeaseNotFound(StoreError, text="etcdserver: requested lease not found", status=Status.NOT_FOUND): ...


class LeaseExists(StoreError, text="etcdserver: lease already exists"): ...


class InstanceTaken(StoreError, text="kvstore: the instance is announced by somebody else"):
    """Another open stream announces the same instance."""


class InvalidAnnouncement(InvalidRequest):
    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.text = f"kvstore: {reason}"


class MemberNotFound(StoreError, text="etcdserver: member not found", status=Status.NOT_FOUND): ...


class MemberExists(StoreError, text="etcdserver: member ID already exist"): ...


class PeerUrlExists(StoreError, text="etcdserver: Peer URLs already exists"): ...


class BadMemberUrls(InvalidRequest, text="etcdserver: given member URLs are invalid"): ...


class MemberNotLearner(StoreError, text="etcdserver: can only promote a learner member"): ...


class MemberReadOnly(
    StoreError,
    text="kvstore: the member is read-only and gets no vote; remove it, and add it again without --read-only",
):
    """A member that was added as read-only gets no vote."""


class LearnerNotReady(
    StoreError, text="etcdserver: can only promote a learner member which is in sync with leader"
): ...


class TooManyLearners(StoreError, text="etcdserver: too many learner members in cluster"): ...


class NotEnoughStarted(
    StoreError, text="etcdserver: re-configuration failed due to not enough started members"
):
    """The change would leave fewer running voters than a majority of them."""


class Unhealthy(StoreError, text="etcdserver: unhealthy cluster", status=Status.UNAVAILABLE):
    """A member is not connected, and the change could cost the majority."""


class ChangeUnderWay(
    StoreError, text="kvstore: another change of membership is under way", status=Status.UNAVAILABLE
):
    """Another membership change is in progress."""


class BadTransferee(StoreError, text="etcdserver: bad leader transferee"): ...


class TransferTimeout(
    StoreError, text="etcdserver: request timed out, leader transfer took too long", status=Status.UNAVAILABLE
): ...


class NoSpace(
    StoreError, text="etcdserver: mvcc: database space exceeded", status=Status.RESOURCE_EXHAUSTED
): ...


class Corrupt(StoreError, text="etcdserver: corrupt cluster", status=Status.DATA_LOSS): ...


class ReadOnly(
    StoreError,
    text="kvstore: read-only, since another cluster takes over; `kvctl alarm disarm` ends it",
    status=Status.UNAVAILABLE,
):
    """The alarm READONLY is on."""


class NoUserName(InvalidRequest, text="etcdserver: user name is empty"):
    """Authentication is enabled, and the request names no user."""


class NoRoleName(InvalidRequest, text="etcdserver: role name is empty"): ...


class AuthenticationFailed(
    InvalidRequest, text="etcdserver: authentication failed, invalid user ID or password"
): ...


class PasswordTooLong(InvalidRequest, text="kvstore: password is longer than 72 bytes"):
    """bcrypt uses only the first 72 bytes, so a longer password would be weaker than it seems."""


class BadPasswordHash(
    InvalidRequest,
    text="kvstore: hashedPassword has to be a bcrypt hash in base64, with a cost from 4 to 16 (above: --bcrypt-cost)",
):
    """hashedPassword is not a bcrypt hash in base64, or takes too long to check."""


class NoPermissionGiven(InvalidRequest, text="etcdserver: permission not given"): ...


class InvalidAuthManagement(InvalidRequest, text="etcdserver: invalid auth management"):
    """The change would lock everybody out, such as revoking the role root from the user root."""


class AuthStoreOld(InvalidRequest, text="etcdserver: revision of auth store is old"):
    """The token was issued before its user was changed."""


class PermissionDenied(StoreError, text="etcdserver: permission denied", status=Status.PERMISSION_DENIED): ...


class InvalidAuthToken(StoreError, text="etcdserver: invalid auth token", status=Status.UNAUTHENTICATED): ...


class TokensMadeElsewhere(StoreError, text="kvstore: this member has no key to sign tokens with"):
    """--auth-token has no private key, so this member can verify tokens but not issue them."""


class RootUserMissing(StoreError, text="etcdserver: root user does not exist"): ...


class RootRoleMissing(StoreError, text="etcdserver: root user does not have root role"): ...


class UserExists(StoreError, text="etcdserver: user name already exists"): ...


class UserNotFound(StoreError, text="etcdserver: user name not found"): ...


class RoleExists(StoreError, text="etcdserver: role name already exists"): ...


class RoleNotFound(StoreError, text="etcdserver: role name not found"): ...


class RoleNotGranted(StoreError, text="etcdserver: role is not granted to the user"): ...


class PermissionNotGranted(StoreError, text="etcdserver: permission is not granted to the role"): ...


class AuthNotEnabled(StoreError, text="etcdserver: authentication is not enabled"): ...


class BadDowngradeVersion(InvalidRequest, text="etcdserver: wrong downgrade target version format"):
    """The version does not have the form major.minor."""


class InvalidDowngradeTarget(InvalidRequest, text="etcdserver: invalid downgrade target version"): ...


class NoDowngrade(StoreError, text="etcdserver: no inflight downgrade job"): ...


class PrefixQuotaExceeded(StoreError, status=Status.RESOURCE_EXHAUSTED):
    """The write would exceed a quota on a prefix. reason names the prefix, its limit and its use."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.text = f"kvstore: {reason}"


class DeletionTooLarge(InvalidRequest):
    """keys: the memory is used up with this many. It has the status of RequestTooLarge, which no client repeats."""

    def __init__(self, keys: int, memory_bytes: int) -> None:
        super().__init__(keys)
        self.text = (
            f"kvstore: to delete {keys:,} or more of these keys at once takes more than the member's"
            f" {memory_bytes >> 20} MiB of memory; delete them in parts, by longer prefixes"
        )


class ResponseTooLarge(InvalidRequest):
    """A range does not fit into the member's memory. It has the status of RequestTooLarge, which no client retries."""

    def __init__(self, bytes_max: int, memory_bytes: int) -> None:
        super().__init__(bytes_max)
        self.text = (
            f"kvstore: the response needs more than the {bytes_max >> 20} MiB that a member with"
            f" {memory_bytes >> 20} MiB of memory has for responses; read the range in pages (with a limit) or"
            " with RangeStream, or raise the member's memory limit"
        )


class InvalidQuota(InvalidRequest):
    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.text = f"kvstore: {reason}"


class QuotaNotFound(StoreError, text="kvstore: no quota on this prefix", status=Status.NOT_FOUND):
    """The prefix has no quota."""


class OlderMembers(StoreError):
    """The request needs a command that these members do not know, because they run an older version."""

    def __init__(self, member_ids: Sequence[int]) -> None:
        super().__init__(member_ids)
        older = ", ".join(f"{member_id:x}" for member_id in member_ids)
        self.text = f"kvstore: upgrade all members first: {older} runs a version that does not know this"


class NoLeader(StoreError, text="etcdserver: no leader", status=Status.UNAVAILABLE):
    """There was no leader in time. The request was not proposed."""


class NotLeader(StoreError, text="etcdserver: not leader"):
    def __init__(self, leader_id: int = 0) -> None:
        super().__init__(leader_id)
        self.leader_id = leader_id


class TooManyRequests(StoreError, text="etcdserver: too many requests", status=Status.RESOURCE_EXHAUSTED):
    """The member is overloaded: too many requests are waiting."""


class NoDataYet(
    StoreError,
    text="kvstore: this member is still receiving the cluster's data; use another member, or retry later",
    status=Status.UNAVAILABLE,
):
    """A new member has not caught up yet. The request had no effect."""


class Internal(StoreError, text="kvstore: internal error; the member's log has more", status=Status.INTERNAL):
    """An exception that nobody expected, and that is in the member's log. The outcome may be any."""

    definite = False


class Stopped(StoreError, text="etcdserver: server stopped", status=Status.UNAVAILABLE):
    """The member is stopping; the request was not proposed."""


class RequestTimeout(StoreError, text="etcdserver: request timed out", status=Status.UNAVAILABLE):
    """The write was proposed but not confirmed in time. It may still take effect."""

    definite = False


class OutcomeUnknown(RequestTimeout):
    """The leader was lost after the write was sent to it. It may still take effect."""


class ConnectionLost(RequestTimeout, text="etcdserver: request timed out, possibly due to connection lost"):
    """etcd's "request timed out, possibly due to connection lost"."""


class LeaderLost(
    RequestTimeout, text="etcdserver: request timed out, possibly due to previous leader failure"
):
    """etcd's "request timed out, possibly due to previous leader failure"."""


def status_of(error: StoreError) -> tuple[Status, str]:
    return error.status, error.text


def fail(call: UnaryCall, error: StoreError) -> None:
    call.fail(error.status, error.text)
