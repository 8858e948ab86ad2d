"""Translates each entry of etcd's log into one entry of kvstore's log.

Each request becomes the command that kvstore would log for it, with the user who made it, so it has the same effect and
revision. The translation depends only on the entry, not on what a member has applied. Members that migrate from etcd
one at a time therefore have equal logs, and Raft continues from where etcd stopped.

Login tokens and the remaining time of leases are not in the log: every lease starts with its full TTL, as after a
restart of etcd.
"""

import base64
import hashlib

from google.protobuf.message import DecodeError
lazy import bcrypt

from kvstore.etcd_db import wal
from kvstore.etcd_db.membership import Membership, published_by
from kvstore.etcd_db.wal import BadLog
from kvstore.member.commands import ETCD_ORIGIN, Kind, encode_batch, own_command
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.etcdlog_pb2 import ConfChange, Entry, Request, RequestHeader
from kvstore.pb.internal_pb2 import AuthorizedCommand, ConfigContext, MemberRecord
from raft import ConfState, EntryKind, membership
from raft import Entry as RaftEntry

COMMANDS = {
    "put": Kind.PUT,
    "delete_range": Kind.DELETE_RANGE,
    "txn": Kind.TXN,
    "compaction": Kind.COMPACT,
    "lease_grant": Kind.LEASE_GRANT,
    "lease_revoke": Kind.LEASE_REVOKE,
    "alarm": Kind.ALARM,
    "auth_enable": Kind.AUTH_ENABLE,
    "auth_disable": Kind.AUTH_DISABLE,
    "auth_user_add": Kind.USER_ADD,
    "auth_user_delete": Kind.USER_DELETE,
    "auth_user_change_password": Kind.USER_CHANGE_PASSWORD,
    "auth_user_grant_role": Kind.USER_GRANT_ROLE,
    "auth_user_revoke_role": Kind.USER_REVOKE_ROLE,
    "auth_role_add": Kind.ROLE_ADD,
    "auth_role_delete": Kind.ROLE_DELETE,
    "auth_role_grant_permission": Kind.ROLE_GRANT_PERMISSION,
    "auth_role_revoke_permission": Kind.ROLE_REVOKE_PERMISSION,
}
WITHOUT_EFFECT = frozenset(
    (
        *("range", "lease_checkpoint", "authenticate", "auth_status"),
        *("auth_user_get", "auth_user_list", "auth_role_get", "auth_role_list"),
        *("cluster_version_set", "cluster_member_attr_set", "downgrade_info_set", "downgrade_version_test"),
    )
)
"""The requests that change no user data: reads, and requests about etcd's own members and versions."""
MAX_PASSWORD_BYTES = 72  # bcrypt's limit
MAX_LEASE_TTL_S = 9_000_000_000  # as in etcd
BCRYPT_COST = b"$2b$10$"  # etcd's default


def decode(entry: Entry) -> tuple[str, bytes, RequestHeader] | None:
    """Returns the name, bytes and header (with the user) of an entry's request, or None if the entry changes no user
    data. Raises BadLog for an unknown request."""
    if entry.type != wal.REQUEST or not entry.data:
        return None
    try:
        request = Request.FromString(entry.data)
    except DecodeError:
        raise BadLog(f"entry {entry.index} cannot be read") from None
    if request.HasField("v2"):
        return None  # names of members and the version of the cluster, before etcd 3.5
    name = request.WhichOneof("request")
    if name in WITHOUT_EFFECT:
        return None
    if name not in COMMANDS:
        raise BadLog(f"entry {entry.index} has an unknown request, probably of a newer etcd")
    return name, getattr(request, name), request.header


def translate(entry: Entry, lease_ttl_min_s: int) -> RaftEntry:
    """Translates a request. For a membership change, it returns an empty entry; use translate_change() for
    those. Raises BadLog."""
    decoded = decode(entry)
    if decoded is None and (published := published_by(entry)):
        return _command(entry, Kind.MEMBER_PUBLISH, MemberRecord(member=published).SerializeToString())
    if decoded is None:
        return RaftEntry(entry.index, entry.term, b"")
    name, request, header = decoded
    payload = _normalized(entry.index, name, request, lease_ttl_min_s)
    if payload is None:
        return RaftEntry(entry.index, entry.term, b"")
    command = AuthorizedCommand(
        user=header.username, revision=header.auth_revision, kind=COMMANDS[name], payload=payload
    )
    return _command(entry, Kind.LOGGED_BY_ETCD, command.SerializeToString())


def _command(entry: Entry, kind: Kind, payload: bytes) -> RaftEntry:
    data = encode_batch([(kind, payload)], origin=ETCD_ORIGIN, incarnation=1, sequence=entry.index)
    return RaftEntry(entry.index, entry.term, data)


def translate_change(entry: Entry, before: Membership, max_learners: int) -> tuple[RaftEntry, Membership]:
    """Translates a membership change, and returns the membership after it. A change that etcd rejects becomes an empty
    entry. Raises BadLog."""
    change = ConfChange.FromString(entry.data)
    after, member_id = before.after(change, max_learners), change.node_id
    if after is None:
        return RaftEntry(entry.index, entry.term, b""), before
    if change.type == wal.UPDATE:
        update = pb.Member(ID=member_id, peerURLs=after.members[member_id].peerURLs)
        return _command(entry, *own_command(Kind.MEMBER_UPDATE, update.SerializeToString())), after
    added_members = [] if member_id in before.members else [MemberRecord(member=after.members[member_id])]
    data = membership.encode(raft_conf(after), ConfigContext(added=added_members).SerializeToString())
    return RaftEntry(entry.index, entry.term, data, EntryKind.CONFIG), after


def raft_conf(members: Membership) -> ConfState:
    return ConfState(voters=tuple(sorted(members.voters)), learners=tuple(sorted(members.learners)))


def _normalized(index: int, name: str, payload: bytes, lease_ttl_min_s: int) -> bytes | None:
    """Returns the request with the adjustments that etcd makes when applying it, or None if etcd would reject it."""
    if name == "lease_grant":
        lease = pb.LeaseGrantRequest.FromString(payload)
        lease.TTL = max(lease.TTL, lease_ttl_min_s)
        return lease.SerializeToString() if lease.TTL <= MAX_LEASE_TTL_S else None
    if name in ("auth_user_add", "auth_user_change_password"):
        # Early releases of etcd 3.4 log the password, and hash it when they apply the entry.
        request_type = pb.AuthUserAddRequest if name == "auth_user_add" else pb.AuthUserChangePasswordRequest
        user = request_type.FromString(payload)
        if user.password and not user.hashedPassword:
            user.hashedPassword = _hashed(user.password.encode(), f"{index} {user.name}")
            user.password = ""
        return user.SerializeToString()
    return payload


def _hashed(password: bytes, salt_seed: str) -> str:
    """Hashes a password with a salt derived from `salt_seed`, the request's position in the log, so that all members
    store the same hash."""
    digest = base64.b64encode(hashlib.sha256(salt_seed.encode()).digest(), b"./")
    # A salt is 16 bytes in 22 characters. The last character holds only two bits, so it is fixed.
    salt = BCRYPT_COST + digest[:21] + b"."
    return base64.b64encode(bcrypt.hashpw(password[:MAX_PASSWORD_BYTES], salt)).decode()
