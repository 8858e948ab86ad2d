"""Tests the permissions that each request needs, including in nested transactions."""

import pytest

from kvstore import errors
from kvstore.member.state.auth.authorize import authorize
from kvstore.member.state.auth.store import Access
from kvstore.member.state.lessor import Lessor
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.authpb_pb2 import Permission, Role
from kvstore.pb.internal_pb2 import Announce
from tests.unit.state.harness import delete, get, put

READ, WRITE, BOTH = Permission.READ, Permission.WRITE, Permission.READWRITE
LEASE = 5


@pytest.fixture
def lessor():
    lessor = Lessor()
    lessor.grant(LEASE, 1000)
    lessor.attach(LEASE, b"leased")
    return lessor


def access(*permissions):
    role = Role(keyPermission=[Permission(permType=k, key=a, range_end=b) for k, a, b in permissions])
    return Access("u", ["r"], {"r": role})


def permits(user_access, request, lessor):
    try:
        authorize(user_access, lessor, request)
    except errors.PermissionDenied:
        return False
    return True


def txn(*ops, otherwise=(), compare=b""):
    compares = [pb.Compare(key=compare)] if compare else []
    return pb.TxnRequest(compare=compares, success=ops, failure=otherwise)


def nested_in_txns(request, depth):
    for _ in range(depth):
        request = pb.TxnRequest(failure=[pb.RequestOp(request_txn=request)])
    return request


LIMITED_USER = access((READ, b"r", b""), (WRITE, b"w", b""), (BOTH, b"b", b""))
"""A user who may read the keys r and b, and write the keys w and b."""


@pytest.mark.parametrize(
    ("request_", "allowed"),
    [
        (get(b"r"), True),
        (get(b"w"), False),
        (get(b"r", b"s"), False),
        (put(b"w"), True),
        (put(b"r"), False),
        (put(b"w", ignore_value=True), True),
        (put(b"w", prev_kv=True), False),
        (put(b"b", prev_kv=True), True),
        (put(b"w", lease=LEASE), False),
        (put(b"w", lease=6), True),  # a missing lease is not a permission error
        (delete(b"w"), True),
        (delete(b"w", prev_kv=True), False),
        (delete(b"b", prev_kv=True), True),
        (delete(b"a", range_end=b"c"), False),
        (pb.RequestOp(), True),  # an empty operation
    ],
)
@pytest.mark.parametrize("depth", [0, 1, 3])
def test_operations_need_the_same_permissions_in_a_transaction(lessor, request_, allowed, depth):
    kind = request_.WhichOneof("request")
    if kind is not None:
        assert permits(LIMITED_USER, getattr(request_, kind), lessor) is allowed
    for branch in (txn(request_), txn(otherwise=(request_,)), txn(put(b"w"), request_)):
        assert permits(LIMITED_USER, nested_in_txns(branch, depth), lessor) is allowed


@pytest.mark.parametrize("depth", [0, 2])
def test_compare_needs_read_permission(lessor, depth):
    assert permits(LIMITED_USER, nested_in_txns(txn(put(b"w"), compare=b"r"), depth), lessor)
    assert not permits(LIMITED_USER, nested_in_txns(txn(put(b"w"), compare=b"w"), depth), lessor)
    range_compare = pb.TxnRequest(compare=[pb.Compare(key=b"b", range_end=b"s")])
    assert not permits(LIMITED_USER, nested_in_txns(range_compare, depth), lessor)


def test_revoking_a_lease_needs_write_permission_for_all_its_keys():
    lessor = Lessor()
    lessor.grant(LEASE, 1000)
    owner = access((WRITE, b"a", b"b"), (WRITE, b"x", b""))
    request = pb.LeaseRevokeRequest(ID=LEASE)
    for key in (b"a2", b"x", b"a1"):
        lessor.attach(LEASE, key)
        assert permits(owner, request, lessor)
    lessor.attach(LEASE, b"m")
    assert not permits(owner, request, lessor)
    lessor.detach(LEASE, b"m")
    assert permits(owner, request, lessor)
    for key in (b"a1", b"a2", b"x"):
        lessor.detach(LEASE, key)
    lessor.attach(LEASE, b"w")
    assert not permits(owner, request, lessor)


def test_announce_needs_the_permissions_of_a_put_with_a_lease(lessor):
    owner = access((WRITE, b"leased", b""), (WRITE, b"w", b""))
    assert permits(owner, Announce(key=b"w", lease_id=LEASE), lessor)
    assert permits(LIMITED_USER, Announce(key=b"w", lease_id=6), lessor)
    assert not permits(LIMITED_USER, Announce(key=b"w", lease_id=LEASE), lessor)
    assert not permits(LIMITED_USER, Announce(key=b"r", lease_id=6), lessor)


def test_watch_without_a_key_needs_permission_for_all_keys(lessor):
    everything = access((READ, b"\0", b"\0"))
    for request in (pb.WatchCreateRequest(range_end=b"\0"), pb.WatchCreateRequest(key=b"r", range_end=b"\0")):
        assert permits(everything, request, lessor)
        assert not permits(LIMITED_USER, request, lessor)
    assert permits(LIMITED_USER, pb.WatchCreateRequest(key=b"r"), lessor)


def test_permissions_of_all_roles_together(lessor):
    roles = {
        "low": Role(keyPermission=[Permission(permType=READ, key=b"a", range_end=b"m")]),
        "high": Role(keyPermission=[Permission(permType=READ, key=b"m", range_end=b"\0")]),
    }
    request = pb.RangeRequest(key=b"b", range_end=b"\0")
    assert permits(Access("u", ["low", "high", "gone"], roles), request, lessor)
    assert not permits(Access("u", ["low"], roles), request, lessor)
    assert permits(Access("u", ["root"], {}), request, lessor)
    assert permits(Access("u", ["root"], {}), pb.AuthDisableRequest(), lessor)
