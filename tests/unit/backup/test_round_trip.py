"""Exporting a state as an etcd snapshot and restoring it gives the same state, even during a compaction."""

import random

import pytest

from kvstore.etcd_db import schema
from kvstore.etcd_db.reader import Database
from kvstore.member.commands import Kind
from kvstore.member.snapshot.export_etcd import RUN_BYTES, RUN_SLACK_VERSIONS, History
from kvstore.pb.etcdserverpb_pb2 import AlarmRequest, AlarmType, Member
from kvstore.pb.internal_pb2 import Announce, MemberRecord
from kvstore.pb.leasepb_pb2 import Lease
from kvstore.pb.quota_pb2 import QuotaRemoveRequest, QuotaSetRequest
from raft import ConfState, membership
from tests.support.depth import scaled
from tests.unit.archive.life_cycle import random_commands
from tests.unit.backup.round_trip import database_hash, export, readable, restore_file
from tests.unit.state.harness import Replica, hash_kv


def leases(machine):
    by_id = {}
    for lease_id in machine.lessor.leases():
        lease = machine.lessor.get(lease_id)
        by_id[lease_id] = (lease.ttl_ms, sorted(lease.keys))
    return by_id


def bucket(path, name):
    with Database(str(path)) as database:
        entries = database.bucket(name)
        return {key: value for key, value in entries if isinstance(value, bytes)}


@pytest.fixture
def replica(tmp_path):
    replica = Replica(tmp_path / "from")
    yield replica
    replica.machine.abandon()


@pytest.mark.parametrize("seed", range(scaled(40)))
def test_any_history_round_trip(replica, tmp_path, seed):
    """The same revisions are readable, and a second export equals the first."""
    folder, rng = tmp_path, random.Random(seed)
    for _ in range(rng.randrange(12)):
        replica.apply(*random_commands(rng))
        target = replica.machine.revision - rng.randrange(6)
        if rng.random() < 0.2 and target > replica.machine.compact_revision:
            replica.compact(target)
        if rng.random() < 0.2:
            replica.turns()
    path = export(replica, folder / "one.db")
    result, machine = restore_file(path, folder / "to")
    assert machine.revision == replica.machine.revision
    assert machine.compact_revision == replica.machine.compact_revision
    assert readable(machine) == readable(replica.machine)
    assert leases(machine) == leases(replica.machine)
    assert hash_kv(machine) == hash_kv(replica.machine)
    assert result.loaded.keys == len(readable(machine)[-1].kvs)
    machine.flush_and_close()
    restored = Replica(str(folder / "to" / "member" / "db"))
    for name in (schema.KEY, schema.LEASE):
        assert bucket(export(restored, folder / f"{name.decode()}.db"), name) == bucket(path, name)
    restored.machine.abandon()


def test_snapshots_do_not_depend_on_the_progress_of_compaction(tmp_path):
    """One of three members has finished a compaction, one is in the middle of it, and one has not started."""
    rng = random.Random(3)
    replicas = [Replica(tmp_path / str(number)) for number in range(3)]
    for number in range(1500):
        key = b"k%d" % rng.randrange(40)
        for replica in replicas:
            if number % 7:
                replica.put(key, b"v%d" % number)
            else:
                replica.delete(key)
    for replica in replicas:
        replica.machine.flush()
        replica.compact(replica.machine.revision - 100)
    replicas[0].turns()
    replicas[1].step()
    progress = [replica.machine.compactor.removed_revision for replica in replicas]
    assert progress[0] > progress[1] > progress[2] == 0
    one, *others = [
        export(replica, tmp_path / f"{number}.db").read_bytes() for number, replica in enumerate(replicas)
    ]
    assert others == [one, one]
    assert len({database_hash(replica) for replica in replicas}) == 1
    for replica in replicas:
        replica.machine.abandon()


def test_few_large_values_are_in_memory_simultaneously(replica):
    """The export limits the number of versions in each run (one leaf page), so that large values do not accumulate in
    memory."""
    for number in range(3 * RUN_SLACK_VERSIONS):
        replica.put(b"k%d" % number, bytes(RUN_BYTES))
    replica.machine.flush()
    history = History(replica.machine.storage.reader)
    assert [len(values) for _, values in history.runs()] == [RUN_SLACK_VERSIONS] * 3


def test_long_version_chains_round_trip(replica, tmp_path):
    """All 300 versions of a key stay readable after a restore, and so do the versions that are written afterwards. A
    chain links the versions of a key, and anchors are its shortcuts to older versions.
    """
    for number in range(300):
        replica.put(b"k", b"%d" % number)
    _, machine = restore_file(export(replica, tmp_path / "x.db"), tmp_path / "to")
    machine.flush_and_close()
    restored = Replica(str(tmp_path / "to" / "member" / "db"))
    restored.log = [b""]  # a restored directory starts at index 1
    for number in range(300, 400):
        restored.put(b"k", b"%d" % number)
    for number in range(400):
        assert restored.values(number + 2) == {b"k": b"%d" % number}
    restored.machine.abandon()


def test_members_alarms_and_metadata_are_exported(replica, tmp_path):
    conf = membership.encode(ConfState((5, 7), learners=(9,)))
    records = [
        MemberRecord(member=Member(ID=node, name=f"n{node}", peerURLs=[f"http://{node}:1"]), data_id=1)
        for node in (5, 7, 9, 11)
    ]
    replica.machine.apply_config(1, 1, conf, members=(5, 7, 9, 11), added=records)
    replica.machine.apply_config(2, 1, conf, members=(5, 7, 9), added=[])
    replica.log = [b"", b""]
    alarm = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=5, alarm=AlarmType.NOSPACE)
    replica.do(Kind.ALARM, alarm)
    path = export(replica, tmp_path / "x.db")
    assert bucket(path, schema.MEMBERS) == {
        b"5": b'{"id":5,"peerURLs":["http://5:1"],"name":"n5"}',
        b"7": b'{"id":7,"peerURLs":["http://7:1"],"name":"n7"}',
        b"9": b'{"id":9,"peerURLs":["http://9:1"],"isLearner":true,"name":"n9"}',
    }
    assert bucket(path, schema.MEMBERS_REMOVED) == {b"b": b"removed"}
    assert bucket(path, schema.ALARM) == {b"\x08\x05\x10\x01": b""}
    meta = bucket(path, schema.META)
    assert meta[schema.CONF_STATE] == b'{"voters":[5,7],"learners":[9],"auto_leave":false}'
    assert meta[schema.CONSISTENT_INDEX] == schema.U64.pack(3)
    assert meta[schema.TERM] == schema.U64.pack(1)
    assert schema.decode_member(bucket(path, schema.MEMBERS)[b"9"]).isLearner


def test_milliseconds_and_sessions_of_leases_round_trip(replica, tmp_path):
    """etcd's leases have neither a TTL in milliseconds nor a session. An announcer that reconnects after a restore
    needs its session to keep its lease.
    """
    announcement = Announce(lease_id=5, ttl_ms=1500, session=9, key=b"services/web/1", value=b"{}")
    replica.do(Kind.ANNOUNCE, announcement)
    replica.grant(6, 60)
    path = export(replica, tmp_path / "x.db")
    stored_leases = [Lease.FromString(value) for value in bucket(path, schema.LEASE).values()]
    assert [(lease.ID, lease.TTL, bool(lease.kvstore)) for lease in stored_leases] == [
        (5, 2, True),
        (6, 60, False),
    ]
    _, machine = restore_file(path, tmp_path / "to")
    lease = machine.lessor.get(5)
    assert (lease.ttl_ms, lease.session, list(lease.keys)) == (1500, 9, [b"services/web/1"])
    machine.abandon()


def test_quotas_round_trip_and_usage_is_recounted(replica, tmp_path):
    replica.put(b"p/1", b"one", 0)
    replica.do(Kind.QUOTA_SET, QuotaSetRequest(prefix=b"p/", keys_max=2, bytes_max=50, qps_max=9))
    replica.do(Kind.QUOTA_SET, QuotaSetRequest(prefix=b"p", keys_max=3))
    replica.put(b"p/1", b"two!")
    replica.put(b"pq", b"")
    path = export(replica, tmp_path / "x.db")
    assert set(bucket(path, schema.QUOTAS)) == {b"p", b"p/"}
    result, machine = restore_file(path, tmp_path / "to")
    assert result.loaded.quotas == 2
    records = [quota.record() for quota in machine.quotas.all()]
    assert records == [quota.record() for quota in replica.machine.quotas.all()]
    assert [(record.used_keys, record.used_bytes) for record in records] == [(2, 9), (1, 7)]
    replica.do(Kind.QUOTA_REMOVE, QuotaRemoveRequest(prefix=b"p"))
    replica.do(Kind.QUOTA_REMOVE, QuotaRemoveRequest(prefix=b"p/"))
    with Database(str(export(replica, tmp_path / "y.db"))) as database:
        assert database.bucket(schema.QUOTAS) is None, "without quotas, a file must have only etcd's buckets"
    machine.abandon()
