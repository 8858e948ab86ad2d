"""Entries of etcd's log have the effect that they had in etcd."""

import bcrypt
import pytest

from kvstore.backup.replay_etcd import decode, translate_change
from kvstore.etcd_db import wal
from kvstore.etcd_db.membership import Membership
from kvstore.etcd_db.wal import BadLog
from kvstore.member.commands import NOTHING, encode_batch
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.authpb_pb2 import Permission
from kvstore.pb.etcdlog_pb2 import Entry, Request, V2Request
from kvstore.pb.internal_pb2 import ConfigContext
from raft import EntryKind, membership
from tests.support.fixtures.etcd_directory import change
from tests.unit.backup.replayed_log import Log
from tests.unit.state.harness import open_machine


@pytest.fixture
def replay(tmp_path):
    """Calling the fixture replays one request of etcd's log, and returns the store's revision afterwards."""
    return Log(open_machine(str(tmp_path)))


def test_lease_ttls_have_etcds_minimum_and_maximum(replay):
    replay("lease_grant", pb.LeaseGrantRequest(ID=7, TTL=1))
    replay("lease_grant", pb.LeaseGrantRequest(ID=8, TTL=9_000_000_001))
    assert replay.machine.lessor.get(7).ttl_ms == 2000
    assert replay.machine.lessor.get(8) is None


def test_all_members_compute_the_same_hash_for_a_password_in_the_log(tmp_path):
    hashes = set()
    for name in ("one", "other"):
        (tmp_path / name).mkdir()
        replay = Log(open_machine(tmp_path / name))
        replay("auth_user_add", pb.AuthUserAddRequest(name="u", password="p"))
        hashes.add(replay.machine.auth.users["u"].user.password)
    assert bcrypt.checkpw(b"p", *hashes)


def test_membership_changes_that_etcd_rejects_have_no_effect():
    members = Membership()
    for index, (kind, member, context, expected) in enumerate(
        (
            (wal.ADD, 1, {"peerURLs": ["a"]}, ((1,), ())),
            (wal.ADD, 2, {"peerURLs": ["a"]}, None),  # the URL is taken
            (wal.ADD_LEARNER, 1, {"peerURLs": ["b"]}, None),  # the ID exists
            (wal.ADD_LEARNER, 2, {"peerURLs": ["b"]}, ((1,), (2,))),
            (wal.ADD_LEARNER, 3, {"peerURLs": ["c"]}, None),  # too many learners
            (wal.ADD, 2, {"peerURLs": ["c"]}, None),  # not a promotion
            (wal.ADD, 3, {"isPromote": True}, None),
            (wal.ADD, 1, {"isPromote": True}, None),
            (wal.ADD, 2, {"isPromote": True}, ((1, 2), ())),
            (wal.UPDATE, 2, {"peerURLs": ["a"]}, None),
            (wal.UPDATE, 3, {"peerURLs": ["c"]}, None),
            (wal.REMOVE, 3, {}, None),
            (wal.REMOVE, 1, {}, ((2,), ())),
            (wal.ADD, 1, {"peerURLs": ["a"]}, None),  # the ID was removed
            (wal.ADD, 3, {"peerURLs": ["a"]}, ((2, 3), ())),
        ),
        1,
    ):
        before = members
        entry, members = translate_change(change(index, kind, member, **context), before, 1)
        if expected is None:
            assert (entry.kind, entry.data, members) == (EntryKind.NORMAL, b"", before), index
            continue
        conf, data = membership.decode(entry.data)
        assert (conf.voters, conf.learners) == expected
        added = [url for record in ConfigContext.FromString(data).added for url in record.member.peerURLs]
        assert added == context.get("peerURLs", [])


def test_requests_without_permission_have_no_effect(replay):
    for name, role in (("root", "root"), ("u", "r")):
        replay("auth_user_add", pb.AuthUserAddRequest(name=name, password="p"))
        replay("auth_role_add", pb.AuthRoleAddRequest(name=role))
        replay("auth_user_grant_role", pb.AuthUserGrantRoleRequest(user=name, role=role))
    write_permission = Permission(permType=Permission.WRITE, key=b"a")
    replay("auth_role_grant_permission", pb.AuthRoleGrantPermissionRequest(name="r", perm=write_permission))
    replay("auth_enable", pb.AuthEnableRequest())
    put, other = pb.PutRequest(key=b"a", value=b"1"), pb.PutRequest(key=b"b", value=b"1")
    put_with_prev_kv = pb.PutRequest(key=b"a", value=b"1", prev_kv=True)
    assert replay("put", put) == replay("put", other, "u") == replay("put", put_with_prev_kv, "u") == 1
    assert replay("put", put, "u") == 2
    # etcd rejects an outdated auth revision.
    assert replay("put", put, "u", replay.machine.auth.revision - 1) == 2
    in_txn = pb.TxnRequest(success=[pb.RequestOp(request_put=put_with_prev_kv)])
    # In a transaction, etcd does not check the read permission for prev_kv.
    assert replay("txn", in_txn, "u") == 3
    assert replay("delete_range", pb.DeleteRangeRequest(key=b"a", range_end=b"c"), "u") == 3
    replay("auth_user_delete", pb.AuthUserDeleteRequest(name="u"), "u")
    assert "u" in replay.machine.auth.users
    replay("auth_user_delete", pb.AuthUserDeleteRequest(name="u"), "root", 1)
    assert "u" not in replay.machine.auth.users
    assert replay("delete_range", pb.DeleteRangeRequest(key=b"a"), "root") == 4


def test_entries_without_effect_and_unknown_entries():
    attributes = V2Request(id=1, method=b"PUT", path=b"/0/members/1/attributes", val=b"{}")
    for data in (b"", attributes.SerializeToString(), Request(range=b"").SerializeToString()):
        assert decode(Entry(index=1, data=data)) is None
    with pytest.raises(BadLog, match="a newer etcd"):
        decode(Entry(index=1, data=b"\xfa\xff\x03\x00"))


def test_replayed_state_equals_that_of_a_member_that_copied_the_database(replay):
    """A member that starts later copies etcd's database, which records neither the log index at which a lease was
    granted nor the auth revision at which a user changed. All members must have the same state, so a replay must
    discard both values too: the grant index is 0, and the next kvstore entry resets each user's `changed_revision` to
    the current auth revision.
    """
    replay("lease_grant", pb.LeaseGrantRequest(ID=7, TTL=9))
    replay("auth_user_add", pb.AuthUserAddRequest(name="u", password="p"))
    replay("auth_role_add", pb.AuthRoleAddRequest(name="r"))
    auth = replay.machine.auth
    assert replay.machine.lessor.get(7).grant_index == 0
    assert (auth.users["u"].changed_revision, auth.revision) == (2, 3)
    replay.machine.apply(replay.index + 1, 2, encode_batch([NOTHING], origin=1, incarnation=1, sequence=1))
    assert (auth.users["u"].changed_revision, auth.min_valid_revision, replay.machine.feature_version) == (
        3,
        3,
        4,
    )
