"""The buckets of etcd 3.5's database, with their keys and values. This module performs no I/O.

alarm            encoded etcdserverpb.AlarmMember -> b""
auth             authEnabled -> 1 or 0 (one byte); authRevision -> u64
authRoles        name -> authpb.Role
authUsers        name -> authpb.User
cluster          clusterVersion -> "3.5.0"; downgrade -> JSON
key              revision -> mvccpb.KeyValue; for a tombstone only its key
kvstoreQuotas    prefix -> kvstore.internal.QuotaRecord; only in snapshots of kvstore, ignored by etcd
lease            id u64 -> leasepb.Lease
members          id in hexadecimal -> JSON
members_removed  id in hexadecimal -> b"removed"
meta             consistent_index, term -> u64; confState -> JSON; scheduledCompactRev, finishedCompactRev ->
                 revision; storageVersion -> "3.6.0", since 3.6
revision := main u64 | "_" | sub u64 | "t" for a tombstone                                     (big-endian)
"""

import json
import struct
from collections.abc import Sequence
from typing import Any

from kvstore.etcd_db.pages import BadDatabase
from kvstore.pb.etcdserverpb_pb2 import Member

ALARM, AUTH, AUTH_ROLES, AUTH_USERS = b"alarm", b"auth", b"authRoles", b"authUsers"
CLUSTER, KEY, QUOTAS, LEASE = b"cluster", b"key", b"kvstoreQuotas", b"lease"
MEMBERS, MEMBERS_REMOVED, META = b"members", b"members_removed", b"meta"

AUTH_ENABLED, AUTH_REVISION = b"authEnabled", b"authRevision"
CLUSTER_VERSION = b"clusterVersion"
CONSISTENT_INDEX, TERM, CONF_STATE = b"consistent_index", b"term", b"confState"
SCHEDULED_COMPACT, FINISHED_COMPACT = b"scheduledCompactRev", b"finishedCompactRev"
STORAGE_VERSION = b"storageVersion"
REMOVED = b"removed"

_REVISION = struct.Struct(">QcQ")
REVISION_BYTES = _REVISION.size
U64 = struct.Struct(">Q")
_SEPARATOR, _TOMBSTONE = b"_", b"t"


def encode_revision(main: int, sub: int) -> bytes:
    """Encodes the revision of a version that is not a tombstone."""
    return _REVISION.pack(main, _SEPARATOR, sub)


def decode_revision(key: bytes) -> tuple[int, int, bool]:
    """Returns (main, sub, whether the version is a tombstone). Raises BadDatabase."""
    size = len(key)
    if size == REVISION_BYTES or (size == REVISION_BYTES + 1 and key.endswith(_TOMBSTONE)):
        main, separator, sub = _REVISION.unpack_from(key)
        if separator == _SEPARATOR:
            return main, sub, size > REVISION_BYTES
    raise BadDatabase(f"{key[:64]!r} is not a revision")


def member_key(member_id: int) -> bytes:
    return f"{member_id:x}".encode()


def encode_member(member: Member) -> bytes:
    """Encodes a member as Go's JSON encoder does: with the fields in order, and without empty fields."""
    fields: dict[str, Any] = {"id": member.ID, "peerURLs": list(member.peerURLs)}
    if member.isLearner:
        fields["isLearner"] = True
    if member.name:
        fields["name"] = member.name
    if member.clientURLs:
        fields["clientURLs"] = list(member.clientURLs)
    return json.dumps(fields, separators=(",", ":"), ensure_ascii=False).encode()


def decode_member(value: bytes) -> Member:
    """Decodes a member from JSON. Raises BadDatabase."""
    try:
        fields = json.loads(value)
        return Member(
            ID=fields["id"],
            name=fields.get("name", ""),
            peerURLs=fields.get("peerURLs") or (),
            clientURLs=fields.get("clientURLs") or (),
            isLearner=fields.get("isLearner", False),
        )
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise BadDatabase(f"{value[:64]!r} is not a member: {error}") from None


def encode_conf_state(
    voters: Sequence[int], learners: Sequence[int], outgoing: Sequence[int], learners_next: Sequence[int]
) -> bytes:
    fields: dict[str, Any] = {}
    for name, ids in (
        ("voters", voters),
        ("learners", learners),
        ("voters_outgoing", outgoing),
        ("learners_next", learners_next),
    ):
        if ids:
            fields[name] = list(ids)
    fields["auto_leave"] = bool(outgoing)
    return json.dumps(fields, separators=(",", ":")).encode()
