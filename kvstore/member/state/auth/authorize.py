"""Checks whether a user may make a request. All such checks are here.

Writes are checked twice: by the member that receives them, to reject them early, and authoritatively by every member
when they are applied. Requests without a rule are for root only, so that a missing rule cannot open a security hole.
Transactions are checked in both branches and at every depth (CVE-2026-33343), whichever branch will run.
"""

from collections.abc import Callable
from typing import Any, Final

from google.protobuf.message import Message

from kvstore import errors
from kvstore.member.commands import Kind
from kvstore.member.state.auth.store import Access, AuthStore, Identity
from kvstore.member.state.encoding.key_ranges import KeyRanges, key_range, prefix_range
from kvstore.member.state.lessor import Lease, Lessor
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.changes_pb2 import ChangesListRequest, ChangesVersionsRequest
from kvstore.pb.internal_pb2 import Announce, AuthorizedCommand
from kvstore.pb.quota_pb2 import QuotaGetRequest
from kvstore.pb.readiness_pb2 import HintsRequest, RoutersRequest
from kvstore.pb.v3electionpb_pb2 import CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest
from kvstore.pb.v3lockpb_pb2 import LockRequest, UnlockRequest
from kvstore.rpc import BACKUP_ROLE

NON_ROOT_COMMANDS: Final[dict[int, type[Message]]] = {
    Kind.PUT: pb.PutRequest,
    Kind.DELETE_RANGE: pb.DeleteRangeRequest,
    Kind.TXN: pb.TxnRequest,
    Kind.LEASE_GRANT: pb.LeaseGrantRequest,
    Kind.LEASE_REVOKE: pb.LeaseRevokeRequest,
    Kind.ANNOUNCE: Announce,
}
"""Commands that users other than root may propose, with the type of their payload."""


def authorize(access: Access, lessor: Lessor, request: Message) -> None:
    """Raises PermissionDenied unless the user may make the request."""
    if not _is_allowed(access, lessor, request):
        raise errors.PermissionDenied


def _is_allowed(access: Access, lessor: Lessor, request: Message) -> bool:
    if access.is_root:
        return True
    rule = _RULES.get(type(request))
    return rule is not None and rule(access, lessor, request)


def authorize_command(auth: AuthStore, lessor: Lessor, command: AuthorizedCommand) -> None:
    """Checks a command when it is applied. Raises AuthStoreOld if the identity is no longer valid, or
    PermissionDenied."""
    if command.member:
        return  # the member itself has proposed the command, on behalf of no user
    identity = Identity(command.user, command.revision)
    access = auth.access(identity.user)
    if access is None or not auth.holds(identity):
        raise errors.AuthStoreOld
    if access.is_root:
        return
    request_type = NON_ROOT_COMMANDS.get(command.kind)
    if request_type is None:
        raise errors.PermissionDenied
    authorize(access, lessor, request_type.FromString(command.payload))


def authorize_as_etcd(auth: AuthStore, lessor: Lessor, command: AuthorizedCommand) -> None:
    """Like authorize_command(), for a request from etcd's log. Uses the rules of etcd 3.5.1, under which
    operations in a transaction need fewer permissions than standalone requests.

    Do not adapt these rules to other releases of etcd: stored logs contain such commands, and every version of kvstore
    must apply them alike. Instead, a takeover from etcd verifies that the resulting state equals etcd's
    (kvstore/backup/verify_etcd)."""
    kind, access = command.kind, auth.access(command.user)
    if kind in (Kind.COMPACT, Kind.ALARM):
        return
    if kind not in NON_ROOT_COMMANDS:
        if access is None or not access.is_root:
            raise errors.PermissionDenied
        return
    request = NON_ROOT_COMMANDS[kind].FromString(command.payload)
    if isinstance(request, pb.LeaseRevokeRequest) and not lessor.keys(request.ID):
        return
    if access is None or command.revision < auth.revision:
        raise errors.AuthStoreOld
    if access.is_root or not isinstance(request, pb.TxnRequest):
        authorize(access, lessor, request)
        return
    is_allowed = _may_compare(access, request)
    for operation in (*request.success, *request.failure):
        name = operation.WhichOneof("request")
        if name == "request_put":
            is_allowed = is_allowed and access.may_write(operation.request_put.key)
        elif name not in (None, "request_txn"):
            is_allowed = is_allowed and _is_allowed(access, lessor, getattr(operation, name))
    if not is_allowed:
        raise errors.PermissionDenied


def _may_write_lease_keys(access: Access, lessor: Lessor, lease_id: int) -> bool:
    """Returns whether the user may write all keys of the lease. This is required because revoking a lease deletes its
    keys, and a newly attached key shares their lifetime."""
    lease = lessor.get(lease_id)
    return lease is None or _covers(access.writes, lease)


def may_save_snapshots(access: Access) -> bool:
    return access.is_root or (BACKUP_ROLE in access.roles and access.may_read(b"\0", b"\0"))


def may_read_keys_of(access: Access, lease: Lease) -> bool:
    return access.is_root or _covers(access.reads, lease)


def _covers(permitted: KeyRanges, lease: Lease) -> bool:
    """Returns whether the permitted ranges contain all keys of the lease. A lease may have 100,000 keys, but they
    usually share a permitted prefix, in which case checking the lowest and the highest key is enough."""
    return (
        not lease.keys
        or permitted.cover(lease.lowest, lease.highest + b"\0")
        or all(permitted.cover(key, key + b"\0") for key in lease.keys)
    )


def _may_put(access: Access, lessor: Lessor, request: pb.PutRequest) -> bool:
    return (
        access.may_write(request.key)
        and (not request.prev_kv or access.may_read(request.key))
        and (not request.lease or _may_write_lease_keys(access, lessor, request.lease))
    )


def _may_delete(access: Access, lessor: Lessor, request: pb.DeleteRangeRequest) -> bool:
    keys = request.key, request.range_end
    return access.may_write(*keys) and (not request.prev_kv or access.may_read(*keys))


def _may_run_txn(access: Access, lessor: Lessor, request: pb.TxnRequest) -> bool:
    if not _may_compare(access, request):
        return False
    for operation in (*request.success, *request.failure):
        kind = operation.WhichOneof("request")
        if kind is not None and not _is_allowed(access, lessor, getattr(operation, kind)):
            return False
    return True


def _may_compare(access: Access, request: pb.TxnRequest) -> bool:
    return all(access.may_read(compare.key, compare.range_end) for compare in request.compare)


def _may_get_lease_ttl(access: Access, lessor: Lessor, request: pb.LeaseTimeToLiveRequest) -> bool:
    lease = lessor.get(request.ID)
    return not request.keys or lease is None or may_read_keys_of(access, lease)


def _may_join_queue(access: Access, lessor: Lessor, request: LockRequest | CampaignRequest) -> bool:
    """Checks a lock or campaign request, which writes one key under the prefix `name`/ and reads all other keys
    there."""
    queue = prefix_range(request.name + b"/")
    return (
        access.reads.cover(*queue)
        and access.writes.cover(*queue)
        and (not request.lease or _may_write_lease_keys(access, lessor, request.lease))
    )


def _may_use_leader_key(access: Access, lessor: Lessor, request: ProclaimRequest | ResignRequest) -> bool:
    """Proclaim and Resign read the leader's key, and then write it."""
    return access.may_read(request.leader.key) and access.may_write(request.leader.key)


def _may_list_changes(access: Access, lessor: Lessor, request: ChangesListRequest) -> bool:
    """With `only_readable`, permission to read part of the range is enough, because the service searches only that
    part."""
    if request.only_readable:
        return bool(access.reads.within(*key_range(request.key, request.range_end)))
    return access.may_read(request.key, request.range_end)


_RULES: Final[dict[type[Message], Callable[[Access, Lessor, Any], bool]]] = {
    **dict.fromkeys(
        (pb.RangeRequest, HintsRequest),
        lambda access, lessor, request: access.may_read(request.key, request.range_end),
    ),
    ChangesListRequest: _may_list_changes,
    ChangesVersionsRequest: lambda access, lessor, request: access.may_read(request.key),
    RoutersRequest: lambda access, lessor, request: access.may_read(request.key),
    pb.WatchCreateRequest: lambda access, lessor, request: access.may_read(
        request.key or b"\0", request.range_end
    ),
    pb.PutRequest: _may_put,
    Announce: lambda access, lessor, request: (
        access.may_write(request.key) and _may_write_lease_keys(access, lessor, request.lease_id)
    ),
    pb.DeleteRangeRequest: _may_delete,
    pb.TxnRequest: _may_run_txn,
    pb.LeaseGrantRequest: lambda access, lessor, request: True,  # allowed to every authenticated user
    **dict.fromkeys(
        (pb.LeaseRevokeRequest, pb.LeaseKeepAliveRequest),
        lambda access, lessor, request: _may_write_lease_keys(access, lessor, request.ID),
    ),
    pb.LeaseTimeToLiveRequest: _may_get_lease_ttl,
    pb.AlarmRequest: lambda access, lessor, request: request.action == pb.AlarmRequest.GET,
    pb.AuthUserGetRequest: lambda access, lessor, request: request.name == access.user,
    pb.AuthRoleGetRequest: lambda access, lessor, request: request.role in access.roles,
    LockRequest: _may_join_queue,
    UnlockRequest: lambda access, lessor, request: access.may_write(request.key),
    CampaignRequest: _may_join_queue,
    LeaderRequest: lambda access, lessor, request: access.reads.cover(*prefix_range(request.name + b"/")),
    ProclaimRequest: _may_use_leader_key,
    ResignRequest: _may_use_leader_key,
    QuotaGetRequest: lambda access, lessor, request: access.reads.cover(*prefix_range(request.prefix)),
}
"""The permission rule for each request type that users other than root may send."""
