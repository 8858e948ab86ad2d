"""Tests `kvctl migrate` between running clusters while the source keeps changing."""

import json
import random
import signal
import time

import grpc
import pytest

from kvstore.client import Client
from kvstore.migration.migration_stores import Change, MigrationStore
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.support.etcd.migration import TIMEOUT_S, MigrationPair, assert_same_revisions, migration_pair
from tests.support.etcd.snapshots import contents, output_of, populate
from tests.support.programs import run_kvctl
from tools.launcher.cluster import running_cluster
from tools.launcher.programs import program_path
from tools.launcher.waiting import wait_for

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    with running_cluster("etcd") as old, running_cluster("kvstore") as new:
        populate(old.members[0].calls)
        yield MigrationPair(old.members[0], new.members[0], tmp_path_factory.mktemp("migrate"))


def test_migration_copies_and_follows_until_stopped(pair):
    """During the migration, the source receives puts, deletes and transactions, and its leases are granted, revoked and
    expire."""
    random_ = random.Random(5)
    process = pair.start("--follow")
    assert process.stdout.readline().startswith("Migrating from ")
    short_lease = pb.LeaseGrantRequest(ID=77, TTL=2)
    pair.source("Lease/LeaseGrant", short_lease)
    pair.source.put(b"short", b"lived", 77)
    for number in range(300):
        key = b"w%d" % random_.randrange(50)
        if number % 5:
            pair.source.put(key, b"%d" % number, random_.choice([0, 7, 0x1234ABCD]))
        else:
            pair.source.delete(key)
        if number == 150:
            pair.source("Lease/LeaseGrant", pb.LeaseGrantRequest(ID=78, TTL=500))
            pair.source.put(b"late", b"lease", 78)
    pair.source("Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=78))
    puts = [pb.RequestOp(request_put=pb.PutRequest(key=b"many%d" % i)) for i in range(128)]
    pair.source("KV/Txn", pb.TxnRequest(success=puts))
    wait_for(lambda: b"short" not in [kv.key for kv in pair.source.range_all().kvs], "the lease expires")
    wait_for(lambda: json.loads(pair.state.read_text())["copied"], "the initial copy is complete")
    process.send_signal(signal.SIGTERM)
    out, errors = process.communicate(timeout=TIMEOUT_S)
    assert (process.returncode, errors) == (0, ""), out
    assert out.endswith("Equal: keys, values and leases.\n")
    assert "2 roles, 2 users: reader, root" in out
    users = [contents(calls, calls.range_all().header.revision).users for calls in (pair.source, pair.target)]
    assert users[0] == users[1]
    assert not pair.state.exists()
    pair.assert_equal()


def test_migration_to_a_non_empty_target_needs_force(pair):
    """With --force, the target becomes equal to the source: changed keys are overwritten, missing keys are added, and
    extra keys are deleted."""
    pair.source.put(b"k0", b"of the source", 7)
    pair.target.put(b"k0", b"of the target")
    pair.target.put(b"foreign", b"goes")
    status, _, errors = pair.run()
    assert status == 1
    assert "--force" in errors
    assert (b"foreign", b"goes", 0) in pair.pairs(pair.target)
    pair.target.delete(b"k1", b"k3")
    status, out, errors = pair.run("--force")
    assert (status, errors) == (0, ""), out
    pair.assert_equal()


@pytest.mark.parametrize(
    ("sources", "targets", "reason"),
    [
        ("s", "s", "are the same cluster"),
        ("s", "st", "belong to 2 clusters"),
        ("s", "ts", "belong to 2 clusters"),
        ("st", "t", "belong to 2 clusters"),
        ("ts", "t", "belong to 2 clusters"),
    ],
)
def test_source_and_target_are_one_cluster_each(pair, sources, targets, reason):
    """The order of the endpoints does not matter. In the parameters, "s" is a member of the source and "t" of the
    target."""
    endpoints = {"s": pair.members[0].endpoint, "t": pair.members[1].endpoint}
    source, target = (",".join(endpoints[letter] for letter in side) for side in (sources, targets))
    for command in (
        ["migrate", "--force", f"--from=http://{source}", f"--endpoints={target}"],
        ["make-mirror", target, f"--endpoints={source}"],
    ):
        status, _, errors = run_kvctl(command)
        assert (status, reason in errors.decode()) == (1, True), errors


@pytest.mark.deep
def test_migration_resumes_or_restarts_after_a_compaction(pair):
    """The state file records the progress. A state file that belongs to other clusters is rejected."""
    pair.run("--force")
    ids = [f"{calls.range_all().header.cluster_id:x}" for calls in (pair.source, pair.target)]
    revision = pair.source.range_all().header.revision
    saved_state = {"source": ids[0], "target": ids[1], "revision": revision, "next_key": "", "copied": True}
    pair.state.write_text(json.dumps(saved_state))
    pair.source.put(b"since", b"then")
    status, out, errors = pair.run()
    assert (status, errors) == (0, ""), out
    assert "Copied 0 keys, followed 1 revisions" in out
    pair.state.write_text(json.dumps(saved_state))
    pair.source.put(b"since", b"that")
    pair.source.delete(b"k1")
    pair.source.compact(pair.source.range_all().header.revision)
    status, out, errors = pair.run()
    assert (status, errors) == (0, ""), out
    pair.assert_equal()
    pair.state.write_text(json.dumps({**saved_state, "target": "abc"}))
    status, _, errors = pair.run()
    assert status == 1
    assert "belongs to a migration from cluster" in errors
    pair.state.unlink()


async def test_a_revision_is_written_exactly_once_and_in_order(tmp_path):
    """Requests may be reordered or repeated. write_revision() returns 0 if the preceding revision is missing."""
    with running_cluster("etcd") as cluster:
        async with Client(cluster.endpoints) as client:
            store, put_a, put_b = MigrationStore(client), Change(b"a", b"1"), Change(b"b", b"2")
            delete_a = Change(b"a", None)
            assert await store.write_revision(3, [put_b], b"a") == 0
            for _ in range(2):
                assert await store.write_revision(2, [put_a]) == 2
                assert await store.write_revision(3, [put_b], b"a") == 3
            for _ in range(2):
                assert await store.write_revision(4, [delete_a]) == 4
            assert await store.write_revision(5, [put_a]) == 5
            for _ in range(2):
                assert await store.write_revision(6, [delete_a, put_b]) == 6
                assert await store.write_revision(4, [delete_a]) == 4
            assert await store.write_revision(7, [put_a]) == 7
            assert await store.write_revision(4, [delete_a]) == 4
            assert (await client.get("a")).kvs[0].mod_revision == 7
            assert await store.write_revision(7, [Change(b"b", None)]) == 8, (
                "another write has taken revision 7"
            )


@pytest.mark.deep
@pytest.mark.parametrize(("old", "new"), [("kvstore", "etcd"), ("etcd", "kvstore")])
def test_revisions_continue_in_a_target_restored_from_a_snapshot(old, new, tmp_path):
    """The target receives every write since the snapshot at its original revision, so watches and versions stay valid,
    for example after a return to etcd."""
    with migration_pair(old, new, tmp_path) as pair:  # the pair's short lease expires during the test
        process = pair.start("--follow")
        wait_for(
            lambda: "revision numbers are preserved" in process.stdout.readline(), "the target is recognised"
        )
        pair.source("Lease/LeaseGrant", pb.LeaseGrantRequest(ID=78, TTL=500))
        for number in range(5):
            pair.source.put(b"late%d" % number, b"lease", 78)
        pair.source("Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=78))  # five deletions in one revision
        pair.source.put(b"/kvstore/hosts/late", b"a restored target also receives system keys")
        wait_for(lambda: not pair.source.range(b"brief").kvs, "the short lease expires")
        pair.source.put(b"last")
        wait_for(lambda: pair.target.range(b"last").kvs, "the last write is copied")
        process.send_signal(signal.SIGTERM)
        out, errors = process.communicate(timeout=TIMEOUT_S)
        assert (process.returncode, errors) == (0, ""), out
        assert_same_revisions(pair)
        pair.target.put(b"foreign")
        pair.source.put(b"w1")
        status, _, errors = pair.run("--follow")
        assert status and "--force" in errors


def test_a_cutover_keeps_every_acknowledged_write(tmp_path):
    """A client keeps writing until the source rejects its writes."""
    with migration_pair("kvstore", "etcd", tmp_path, short_ttl_s=500) as pair:
        process, acknowledged = pair.start("--cutover"), 0
        with pytest.raises(grpc.RpcError, match="read-only"):
            while True:
                pair.source.put(b"counter", b"%d" % (acknowledged + 1))
                acknowledged += 1
                time.sleep(0.005)  # Otherwise the backlog grows in each round of catching up.
        out, errors = process.communicate(timeout=TIMEOUT_S)
        assert (process.returncode, errors) == (0, ""), out
        assert pair.target.range(b"counter").kvs[0].value == b"%d" % acknowledged
        assert_same_revisions(pair)
        output_of((program_path("etcdctl"),), f"--endpoints={pair.members[0].endpoint}", "alarm", "disarm")
        pair.source.put(b"counter", b"again")
        # If a successor is configured, the source forwards its clients to it, even after a restart.
        kvstore_member, etcd = pair.members
        successor = kvstore_member.data_dir / "successor"
        successor.write_text(kvstore_member.endpoint)
        status, _, errors = pair.run("--cutover")
        assert status and "is not the target cluster" in errors
        pair.source.put(b"counter", b"served here")
        successor.write_text(f"http://{etcd.endpoint}\n")
        status, out, errors = pair.run("--cutover")
        assert (status, errors) == (0, ""), out
        pair.source.put(b"counter", b"served there")
        kvstore_member.kill()
        kvstore_member.serve()
        assert pair.source.range(b"counter") == pair.target.range(b"counter")
        assert pair.target.range(b"counter").kvs[0].value == b"served there"


def test_a_cutover_from_etcd_is_rejected(pair):
    status, _, errors = pair.run("--cutover")
    assert status and "start kvstore in etcd's data directory" in errors


@pytest.mark.deep
def test_a_key_that_is_too_large_is_named_and_can_be_deleted(pair, tmp_path):
    with running_cluster(flags=["--max-request-bytes=1000000"]) as small:
        small_pair = MigrationPair(pair.members[0], small.members[0], tmp_path)
        pair.source.put(b"dashboards/main", b"x" * 1_400_000)
        status, _, errors = small_pair.run()
        assert status and "'dashboards/main' with a value of 1,400,000 bytes" in errors
        assert "--max-request-bytes=14" in errors
        pair.source.delete(b"dashboards/main")
        status, out, errors = small_pair.run()
        assert (status, errors) == (0, ""), out
        small_pair.assert_equal()
