"""The effect, response and revision of each kind of command."""

import pytest
from google.protobuf.message import DecodeError

from kvstore import errors
from kvstore.errors import NotLeader
from kvstore.member.commands import NOTHING, READ_ONLY_VERSION, Kind, UnknownCommand, encode_batch
from kvstore.member.state.encoding.records import META
from kvstore.member.state.storage.tables import FEATURE_VERSION_KEY, ID
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.internal_pb2 import Announce, AuthorizedCommand, LeaseCheckpoint, LeaseExpire, MemberRecord
from tests.unit.state.harness import open_machine


def test_the_no_op_that_replaces_an_abandoned_command_changes_nothing(replica):
    before = replica.put(b"k", b"v")
    kind, payload = NOTHING
    nothing = kind, pb.TxnRequest.FromString(payload)
    assert [outcome[0] for outcome in replica.apply(nothing, nothing)] == [before, before]
    replica.do(Kind.ALARM, pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, alarm=pb.AlarmType.NOSPACE))
    replica.apply(nothing)
    assert replica.machine.revision == before


def test_put_with_prev_kv_and_ignore_flags(replica):
    replica.grant(5)
    replica.put(b"k", b"1", lease=5)
    _, body = replica.do(Kind.PUT, pb.PutRequest(key=b"k", value=b"2", prev_kv=True, ignore_lease=True))
    assert pb.PutResponse.FromString(body).prev_kv.value == b"1"
    assert replica.range(b"k").kvs[0].lease == 5
    replica.do(Kind.PUT, pb.PutRequest(key=b"k", ignore_value=True))
    (pair,) = replica.range(b"k").kvs
    assert (pair.value, pair.lease) == (b"2", 0), "a put without a lease detaches the key"
    assert replica.machine.lessor.keys(5) == []
    replica.delete(b"k")
    for request in (pb.PutRequest(key=b"k", ignore_value=True), pb.PutRequest(key=b"k", ignore_lease=True)):
        with pytest.raises(errors.KeyNotFound):
            replica.do(Kind.PUT, request)
    _, body = replica.do(Kind.PUT, pb.PutRequest(key=b"k", prev_kv=True))
    assert body == b"", "a deleted key has no prev_kv"


def test_revoke_deletes_the_keys_in_one_revision(replica):
    revision, body = replica.do(Kind.LEASE_GRANT, pb.LeaseGrantRequest(ID=-7, TTL=60))
    assert (revision, pb.LeaseGrantResponse.FromString(body)) == (1, pb.LeaseGrantResponse(ID=-7, TTL=60))
    for key in (b"b", b"a", b"q" * 700):
        replica.put(key, lease=-7)
    with pytest.raises(errors.LeaseExists):
        replica.grant(-7)
    replica.reopen(crash=False)
    assert replica.machine.lessor.keys(-7) == [b"a", b"b", b"q" * 700]
    assert replica.revoke(-7) == 5
    assert replica.values() == {}
    with pytest.raises(errors.LeaseNotFound):
        replica.revoke(-7)
    with pytest.raises(errors.LeaseNotFound):
        replica.put(b"k", lease=-7)
    replica.grant(8)
    assert replica.revoke(8) == 5, "a lease without keys makes no revision"
    replica.reopen(crash=False)
    assert replica.machine.lessor.leases() == []


@pytest.mark.parametrize(("alarm", "refusal"), [("CORRUPT", errors.Corrupt), ("READONLY", errors.ReadOnly)])
def test_alarms_that_refuse_all_changes(replica, alarm, refusal):
    replica.grant(5)
    revision = replica.put(b"k", lease=5)
    for name in (alarm, "NOSPACE"):
        replica.do(Kind.ALARM, pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, alarm=name))
    replica.reopen(crash=False)
    for kind, request in [
        (Kind.PUT, pb.PutRequest(key=b"k")),
        (Kind.DELETE_RANGE, pb.DeleteRangeRequest(key=b"k")),
        (Kind.TXN, pb.TxnRequest()),
        (Kind.LEASE_GRANT, pb.LeaseGrantRequest(ID=9, TTL=9)),
        (Kind.LEASE_EXPIRE, LeaseExpire(leader=1, term=replica.term, IDs=[5])),
    ]:
        with pytest.raises(refusal):
            replica.do(kind, request)
    assert replica.machine.revision == revision and list(replica.values()) == [b"k"]
    replica.do(Kind.ALARM, pb.AlarmRequest(action=pb.AlarmRequest.DEACTIVATE))
    assert replica.put(b"k") == revision + 1


def test_members_are_added_published_and_removed(replica):
    nine, ten = (
        MemberRecord(member=pb.Member(ID=member_id, peerURLs=[f"http://h:{member_id}"]))
        for member_id in (9, 10)
    )
    members = replica.machine.cluster.members

    def configure(conf, members, *added):
        replica.log.append(b"")
        replica.machine.apply_config(len(replica.log), 1, conf, members=members, added=added)

    configure(b"of both", (9, 10), nine, ten)
    published = MemberRecord(member=pb.Member(ID=9, name="one", peerURLs=["http://elsewhere:1"]), data_id=4)
    assert replica.do(Kind.MEMBER_PUBLISH, published) == (1, b"")
    # Publishing does not change the peer URLs.
    assert members[9].member == pb.Member(ID=9, name="one", peerURLs=["http://h:9"])
    assert members[9].data_id == 4
    replica.do(Kind.MEMBER_UPDATE, pb.Member(ID=9, peerURLs=["http://h:99"]))
    with pytest.raises(errors.MemberNotFound):
        replica.do(Kind.MEMBER_UPDATE, pb.Member(ID=8))
    with pytest.raises(errors.PeerUrlExists):
        replica.do(Kind.MEMBER_UPDATE, pb.Member(ID=10, peerURLs=["http://h:99"]))
    configure(b"of nine", (9,))
    replica.do(Kind.MEMBER_PUBLISH, MemberRecord(member=pb.Member(ID=10, name="gone")))
    configure(b"of nine", (9, 10), ten)  # the ID of a removed member cannot be reused
    replica.reopen(crash=False)
    machine = replica.machine
    assert (set(machine.cluster.members), machine.cluster.removed, machine.cluster.conf) == (
        {9},
        {10},
        b"of nine",
    )
    assert machine.cluster.members[9].member.peerURLs == ["http://h:99"]


def test_batch_is_applied_once_even_if_the_log_has_it_twice(replica):
    def batch(incarnation, sequence):
        put = pb.PutRequest(key=b"k").SerializeToString()
        return encode_batch([(1, put)], origin=7, incarnation=incarnation, sequence=sequence)

    machine = replica.machine
    assert machine.apply(1, 1, batch(1, 5)) == [(2, b"")]
    assert machine.apply(2, 1, batch(1, 5)) is None
    assert machine.apply(3, 1, batch(1, 4)) is None
    assert machine.apply(4, 2, b"") == []
    assert machine.apply(5, 2, batch(2, 1)) == [(3, b"")]
    assert (machine.revision, machine.applied_index, machine.applied_term) == (3, 5, 2)
    machine.flush_and_close()
    replica.machine = open_machine(replica.directory)
    assert replica.machine.apply(6, 2, batch(2, 1)) is None


def test_malformed_command_stops_the_machine_and_stores_nothing(replica):
    put = pb.PutRequest(key=b"k").SerializeToString()
    broken = encode_batch([(1, put), (Kind.TXN, b"\xff")], origin=7, incarnation=1, sequence=1)
    with pytest.raises(DecodeError):
        replica.machine.apply(1, 1, broken)
    replica.machine.turn()
    with pytest.raises(RuntimeError):
        replica.machine.apply(2, 1, b"")
    replica.reopen(crash=False)
    assert (replica.machine.revision, replica.machine.applied_index) == (1, 0)


def test_an_expiry_applies_only_in_the_term_that_proposed_it(replica):
    """A later leader may have renewed the lease."""
    replica.grant(1, 60)
    replica.do(Kind.LEASE_EXPIRE, LeaseExpire(leader=1, term=replica.term - 1, IDs=[1]))
    assert replica.machine.lessor.exists(1)
    replica.do(Kind.LEASE_EXPIRE, LeaseExpire(leader=1, term=replica.term, IDs=[1]))
    assert not replica.machine.lessor.exists(1)


def test_lease_checkpoints_apply_to_their_term_and_grant_only(replica):
    replica.grant(1, 60)
    replica.do(Kind.ANNOUNCE, Announce(lease_id=2, ttl_ms=60_000, session=9, key=b"k"))
    leases = [replica.machine.lessor.get(lease_id) for lease_id in (1, 2)]

    def checkpoint(term, left_ms):
        request = LeaseCheckpoint(term=term, IDs=[1, 2, 3], remaining_ms=[left_ms] * 3)
        request.grant_indexes.extend([1, leases[1].grant_index, 0])
        replica.do(Kind.LEASE_CHECKPOINT, request)

    with pytest.raises(NotLeader):
        checkpoint(2, 5_000)
    assert leases[0].remaining_ms == 0
    checkpoint(1, 30_000)
    assert (leases[0].remaining_ms, leases[1].remaining_ms) == (30_000, 0), "instances get no checkpoint"
    replica.reopen(crash=False)
    lease = replica.machine.lessor.get(1)
    assert (lease.remaining_ms, lease.grant_index) == (30_000, 1)
    replica.revoke(1)
    replica.grant(1, 60)
    checkpoint(1, 20_000)
    assert replica.machine.lessor.get(1).remaining_ms == 0, "the checkpoint is for an earlier grant"


@pytest.mark.parametrize("authorized", [False, True], ids=["plain", "with a user"])
@pytest.mark.parametrize("auth", [False, True], ids=["without authentication", "with authentication"])
def test_unknown_command_stops_the_machine(replica, authorized, auth):
    """Rejecting the command would be wrong, because newer members may accept it. Nothing of its entry is stored, so
    a newer version can resume at that entry."""
    replica.put(b"k", b"before")
    replica.machine.auth.enabled = auth
    unknown_kind = 250
    command = (unknown_kind, b"\x0a\x01x")
    if authorized:
        wrapped = AuthorizedCommand(user="somebody", revision=1, kind=unknown_kind, payload=b"x")
        command = (Kind.AUTHORIZED, wrapped.SerializeToString())
    put = (Kind.PUT, pb.PutRequest(key=b"k", value=b"in the same entry").SerializeToString())
    entry = encode_batch([put, command], origin=1, incarnation=1, sequence=2)
    text = r"entry 2 of the log holds a command of kind 250, which kvstore \S+ does not know: a newer member wrote it"
    with pytest.raises(UnknownCommand, match=text):
        replica.machine.apply(2, 1, entry)
    with pytest.raises(RuntimeError, match="applies no further entries"):
        replica.machine.apply(3, 1, b"")
    replica.reopen(crash=False)
    assert (replica.machine.applied_index, replica.values()) == (1, {b"k": b"before"})


def test_older_versions_refuse_a_state_with_a_read_only_member(tmp_path):
    """The state requires the newer feature version even if the release that added the member did not record that."""
    machine = open_machine(str(tmp_path))
    read_only_member = MemberRecord(member=pb.Member(ID=9, peerURLs=["http://h:9"]), read_only=True)
    machine.apply_config(1, 1, b"of it", members=(9,), added=[read_only_member])
    assert machine.feature_version == READ_ONLY_VERSION
    machine.flush()
    machine.storage.write_buffer.active_memtable.operations[META, FEATURE_VERSION_KEY] = None
    machine.apply_config(2, 1, b"of it", members=(9,), added=[])
    for _ in range(2):
        machine.flush_and_close()
        machine = open_machine(str(tmp_path))
        assert machine.feature_version == READ_ONLY_VERSION
    machine.flush()
    assert machine.storage.reader.get(META, FEATURE_VERSION_KEY) == ID.pack(READ_ONLY_VERSION)
    machine.abandon()
