"""Hypothesis strategies for sequences of calls. The calls cover every request field. They use few keys, so that they
affect each other.
"""

from dataclasses import dataclass, replace
from typing import Any, Self

from hypothesis import strategies as st

from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.authpb_pb2 import Permission

LONG_KEYS = (b"a" * 600, b"a" * 600 + b"b", b"a" * 978, b"a" * 1000)
"""Keys with a common prefix that is too long for an LMDB key. 978 bytes are the end of a part in their tree."""
KEYS = (b"a", b"b", b"ba", b"b\0", b"c", b"\0", b"\xff", *LONG_KEYS)
ENDS = (b"", b"", b"\0", b"b", b"c", b"bb", b"\xff\xff", b"a", b"b\0", b"a" * 979)
VALUES = (b"", b"0", b"1", b"value", b"\xff\0", b"v" * 5000)
LEASES = (*[0] * 9, 101, 102, 103, -7)
SMALL_NUMBERS = st.integers(-2, 4)
NEWEST = st.none()  # a Call without a revision reads the newest one


@dataclass(frozen=True)
class Call:
    """One request to send to both servers.

    `path` names the method, as in KV/Put. `revision`, if set, is the revision to request, relative to the newest one at
    the time of the call. `user` is the caller, and "?" sends a forged token. `json` sends the request through the
    gateway.
    """

    path: str
    request: Any
    revision: int | None = None
    user: str = ""
    json: bool = False

    def __repr__(self) -> str:
        text = " ".join(str(self.request).split())
        at = "" if self.revision is None else f" @ newest{self.revision:+d}"
        return f"{self.path}({text}){at}{f' by {self.user}' if self.user else ''}{' in JSON' if self.json else ''}"

    def at(self, revision: int) -> Self:
        request = type(self.request)()
        request.CopyFrom(self.request)
        setattr(request, "start_revision" if self.path == "Watch/Watch" else "revision", revision)
        return replace(self, request=request)


def mostly(value: Any, other: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    """Returns a strategy that yields `value` in three of four cases, and draws from `other` otherwise."""
    return st.integers(0, 3).flatmap(lambda n: other if n == 3 else st.just(value))


keys = st.sampled_from(KEYS)
key_or_none = mostly(b"a", st.sampled_from((*KEYS, b"")))
ends = st.sampled_from(ENDS)
values = st.sampled_from(VALUES)
leases = st.sampled_from(LEASES)
flags = mostly(False, st.booleans())

ranges = st.builds(
    pb.RangeRequest,
    key=st.one_of(keys, key_or_none),
    range_end=ends,
    limit=mostly(0, SMALL_NUMBERS),
    sort_order=mostly(0, st.integers(0, 2)),
    sort_target=mostly(0, st.integers(0, 4)),
    serializable=flags,
    keys_only=flags,
    count_only=flags,
    min_mod_revision=mostly(0, SMALL_NUMBERS),
    max_mod_revision=mostly(0, SMALL_NUMBERS),
    min_create_revision=mostly(0, SMALL_NUMBERS),
    max_create_revision=mostly(0, SMALL_NUMBERS),
)
puts = st.builds(
    pb.PutRequest,
    key=st.one_of(keys, key_or_none),
    value=values,
    lease=leases,
    prev_kv=flags,
    ignore_value=flags,
    ignore_lease=flags,
)
deletes = st.builds(
    pb.DeleteRangeRequest, key=st.one_of(keys, key_or_none), range_end=mostly(b"", ends), prev_kv=flags
)
txn_deletes = deletes.filter(lambda request: request.range_end != b"\0")
"""These exclude ranges that extend to the end of the key space. etcd does not notice that such a range overlaps a put
in the same transaction, and writes the key twice. kvstore rejects the transaction."""


@st.composite
def compares(draw: st.DrawFn) -> pb.Compare:
    target: Any = draw(st.integers(0, 4))
    result: Any = draw(st.integers(0, 3))
    compare = pb.Compare(
        key=draw(st.one_of(keys, key_or_none)),
        target=target,
        result=result,
        range_end=draw(mostly(b"", ends)),
    )
    # The field that is set may belong to another target.
    field_target = draw(mostly(target, st.integers(-1, 4)))
    if field_target == pb.Compare.VALUE:
        compare.value = draw(values)
    elif field_target == pb.Compare.LEASE:
        compare.lease = draw(leases)
    elif field_target >= 0:
        setattr(compare, ("version", "create_revision", "mod_revision")[field_target], draw(SMALL_NUMBERS))
    return compare


def operations(depth: int) -> st.SearchStrategy[list[pb.RequestOp]]:
    kinds = [
        st.builds(pb.RequestOp, request_range=ranges),
        st.builds(pb.RequestOp, request_put=puts),
        st.builds(pb.RequestOp, request_delete_range=txn_deletes),
    ]
    if depth:
        kinds.append(st.builds(pb.RequestOp, request_txn=txns(depth - 1)))
    else:
        kinds.append(st.just(pb.RequestOp()))
    return st.lists(st.one_of(kinds), max_size=3).filter(_is_supported_by_both)


def _is_supported_by_both(ops: list[pb.RequestOp]) -> bool:
    """Returns False if a nested transaction may delete a key that an earlier one may put. etcd allows that, and writes
    the key twice in one revision. kvstore rejects the request."""
    nested = [op for op in ops if op.HasField("request_txn")]
    return not any(
        _contains(before, "request_put") and _contains(after, "request_delete_range")
        for index, after in enumerate(nested)
        for before in nested[:index]
    )


def _contains(op: pb.RequestOp, kind: str) -> bool:
    op_kind: str | None = op.WhichOneof("request")
    if op_kind != "request_txn":
        return op_kind == kind
    return any(_contains(inner, kind) for inner in (*op.request_txn.success, *op.request_txn.failure))


def txns(depth: int) -> st.SearchStrategy[pb.TxnRequest]:
    return st.builds(
        pb.TxnRequest,
        compare=st.lists(compares(), max_size=2),
        success=st.deferred(lambda: operations(depth)),
        failure=st.deferred(lambda: operations(depth)),
    )


grants = st.builds(
    pb.LeaseGrantRequest,
    ID=st.sampled_from((101, 102, 103, -7)),
    # No short TTL: the lease might expire during a test, and not at the same moment on both servers.
    TTL=st.sampled_from((5000, 9_000_000_000)),
)
watches = st.builds(
    pb.WatchCreateRequest,
    key=st.one_of(keys, key_or_none),
    range_end=ends,
    prev_kv=st.booleans(),
    filters=mostly([], st.lists(st.integers(0, 1), max_size=2)),
    watch_id=mostly(0, st.integers(0, 3)),
)


def call(path: str, requests: st.SearchStrategy[Any], revisions: Any = NEWEST) -> st.SearchStrategy[Call]:
    return st.builds(Call, st.just(path), requests, revisions, json=mostly(False, st.booleans()))


# These requests have fixed fields, because they have few variants, or because generated values could change the
# membership.
FIXED_REQUESTS = [
    *(("Maintenance/HashKV", pb.HashKVRequest(revision=revision)) for revision in (-1, 1_000_000)),
    *(  # NOSPACE is not used, because kvstore clears that alarm automatically.
        ("Maintenance/Alarm", pb.AlarmRequest(action=action, alarm=pb.CORRUPT, memberID=7))
        for action in pb.AlarmRequest.AlarmAction.values()
    ),
    ("Maintenance/Status", pb.StatusRequest()),
    ("Cluster/MemberList", pb.MemberListRequest()),
    ("Maintenance/Defragment", pb.DefragmentRequest()),
    ("Maintenance/MoveLeader", pb.MoveLeaderRequest(targetID=4242)),
    ("Maintenance/Downgrade", pb.DowngradeRequest(action=pb.DowngradeRequest.CANCEL)),
    *(
        ("Maintenance/Downgrade", pb.DowngradeRequest(action=action, version=version))
        for action in (pb.DowngradeRequest.VALIDATE, pb.DowngradeRequest.ENABLE)
        for version in ("", "3", "three", "3.5.", "3.5.0.0", "3.3", "3.3.0", "3.6", "2.4.1", "3.3.0-rc.1")
    ),
    ("Cluster/MemberAdd", pb.MemberAddRequest(peerURLs=["x"])),
    ("Cluster/MemberRemove", pb.MemberRemoveRequest(ID=5)),
    ("KV/Put", pb.PutRequest(key=b"big", value=b"x" * (1600 << 10))),  # exceeds the request size limit
    ("KV/Put", pb.PutRequest(key=b"big", value=b"x" * (2200 << 10))),  # exceeds the message size limit
    (
        "KV/Txn",
        pb.TxnRequest(success=[pb.RequestOp(request_put=pb.PutRequest(key=b"%d" % n)) for n in range(129)]),
    ),
]

other_calls = st.one_of(
    call("KV/Range", ranges, mostly(None, st.integers(-6, 1))),
    call("KV/Range", ranges, mostly(None, st.integers(-6, 1))),
    *[call("KV/Put", puts)] * 3,
    call("KV/DeleteRange", deletes),
    *[call("KV/Txn", txns(2)), call("KV/Txn", txns(1))],
    call("Lease/LeaseGrant", grants),
    call("Lease/LeaseRevoke", st.builds(pb.LeaseRevokeRequest, ID=leases)),
    call("Lease/LeaseTimeToLive", st.builds(pb.LeaseTimeToLiveRequest, ID=leases, keys=st.booleans())),
    call("Lease/LeaseLeases", st.just(pb.LeaseLeasesRequest())),
    st.builds(Call, st.just("Lease/LeaseKeepAlive"), st.builds(pb.LeaseKeepAliveRequest, ID=leases)),
    call("KV/Compact", st.builds(pb.CompactionRequest), st.integers(-4, 1)),
    # HashKV is never sent as JSON, because its path is wrong up to etcd 3.5.9.
    st.builds(Call, st.just("Maintenance/HashKV"), st.builds(pb.HashKVRequest), st.integers(-4, 1)),
    st.sampled_from(FIXED_REQUESTS).map(lambda fixed: Call(*fixed)),
)
watch_calls = st.builds(Call, st.just("Watch/Watch"), watches, st.integers(-6, 0))
"""Only one call in 80 is a watch, because etcd needs 100 ms for each watch that starts in the past."""
TTL_TOO_LARGE = Call("Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=9_000_000_001))
"""This call comes first in a sequence, because etcd would report a raised alarm instead of the invalid TTL."""
sequences = st.lists(
    st.integers(0, 79).flatmap(lambda n: other_calls if n else watch_calls), min_size=1, max_size=100
).map(lambda calls: [TTL_TOO_LARGE, *calls])

# Users and roles. Every password is initially "p", and root's never changes.
USERS, ROLES = st.sampled_from(("u", "v", "root", "nobody")), st.sampled_from(("r", "s", "nothing"))
permissions = st.builds(
    Permission,
    permType=st.integers(0, 2),
    key=st.sampled_from((b"a", b"b")),
    range_end=st.sampled_from((b"", b"\0", b"c", b"d")),
)
SETUP = [
    Call(f"Auth/{path}", request, user="root")
    for path, request in (
        ("UserAdd", pb.AuthUserAddRequest(name="root", password="p")),
        ("UserGrantRole", pb.AuthUserGrantRoleRequest(user="root", role="root")),
        ("RoleAdd", pb.AuthRoleAddRequest(name="r")),
        ("UserAdd", pb.AuthUserAddRequest(name="u", password="p")),
        ("UserGrantRole", pb.AuthUserGrantRoleRequest(user="u", role="r")),
        ("AuthEnable", pb.AuthEnableRequest()),
        ("Authenticate", pb.AuthenticateRequest(name="root", password="p")),
        ("Authenticate", pb.AuthenticateRequest(name="u", password="p")),
    )
]
auth_requests = {
    "AuthEnable": st.builds(pb.AuthEnableRequest),
    "AuthDisable": st.builds(pb.AuthDisableRequest),
    "Authenticate": st.builds(
        pb.AuthenticateRequest, name=mostly("u", USERS), password=mostly("p", st.sampled_from(("q", "")))
    ),
    "UserAdd": st.builds(pb.AuthUserAddRequest, name=mostly("v", USERS), password=st.just("p")),
    "UserDelete": st.builds(pb.AuthUserDeleteRequest, name=USERS),
    "UserGet": st.builds(pb.AuthUserGetRequest, name=USERS),
    "UserList": st.builds(pb.AuthUserListRequest),
    "UserChangePassword": st.builds(
        pb.AuthUserChangePasswordRequest,
        name=USERS.filter(lambda name: name != "root"),
        password=st.just("q"),
    ),
    "UserGrantRole": st.builds(pb.AuthUserGrantRoleRequest, user=USERS, role=ROLES),
    "UserRevokeRole": st.builds(pb.AuthUserRevokeRoleRequest, name=USERS, role=ROLES),
    "RoleAdd": st.builds(pb.AuthRoleAddRequest, name=ROLES),
    "RoleDelete": st.builds(pb.AuthRoleDeleteRequest, role=ROLES),
    "RoleGet": st.builds(pb.AuthRoleGetRequest, role=ROLES),
    "RoleList": st.builds(pb.AuthRoleListRequest),
    "RoleGrantPermission": st.builds(pb.AuthRoleGrantPermissionRequest, name=ROLES, perm=permissions),
    "RoleRevokePermission": st.builds(
        pb.AuthRoleRevokePermissionRequest,
        role=ROLES,
        key=st.sampled_from((b"a", b"b")),
        range_end=st.sampled_from((b"", b"c")),
    ),
}
"""These exclude the requests that etcd 3.5.1 wrongly permits or handles oddly. See DIFFERENT in
test_differential.py."""
# Only valid requests are generated here, because etcd validates a request before it checks the permissions.
valid_range = {"key": st.sampled_from((b"a", b"b", b"c")), "range_end": ends}
valid_puts = st.builds(pb.PutRequest, key=valid_range["key"])
valid_txns = st.builds(
    pb.TxnRequest,
    compare=st.lists(st.builds(pb.Compare, key=valid_range["key"]), max_size=1),
    success=st.one_of(
        st.builds(pb.RequestOp, request_range=st.builds(pb.RangeRequest, **valid_range)),
        st.builds(pb.RequestOp, request_put=valid_puts),
        st.builds(pb.RequestOp, request_delete_range=st.builds(pb.DeleteRangeRequest, **valid_range)),
    ).map(lambda operation: [operation]),
)
auth_calls = st.builds(
    replace,
    st.one_of(
        *(call(f"Auth/{name}", requests) for name, requests in auth_requests.items()),
        call("KV/Range", st.builds(pb.RangeRequest, **valid_range)),
        call(
            "KV/Put",
            st.one_of(
                valid_puts, st.builds(pb.PutRequest, key=valid_range["key"], prev_kv=flags, lease=leases)
            ),
        ),
        call("KV/DeleteRange", st.builds(pb.DeleteRangeRequest, **valid_range, prev_kv=flags)),
        call("KV/Txn", valid_txns),
    ),
    user=st.sampled_from(("root", "root", "u", "u", "v", "", "?")),
)
call_sequences = st.one_of(
    *[sequences] * 4, st.lists(auth_calls, max_size=60).map(lambda calls: [*SETUP, *calls])
)
