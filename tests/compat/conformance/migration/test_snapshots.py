"""Snapshots are portable in both directions: etcd and kvstore each verify, restore and serve the other's snapshots."""

import hashlib
import json
from dataclasses import dataclass
from pathlib import Path

import grpc
import pytest

from kvstore.cli.main import main as kvctl
from kvstore.etcd_db.reader import Bucket, Database
from kvstore.etcd_db.status import hash_of
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.support.etcd.snapshots import Contents, assert_passwords, contents, output_of, populate, restore
from tools.launcher.cluster import new_member, running_cluster
from tools.launcher.programs import KVCTL, program_path
from tools.launcher.waiting import wait_for

CHUNK_BYTES = 32 << 10


@dataclass(frozen=True)
class SavedSnapshot:
    """The snapshot of a populated store, and the contents that the store had."""

    server: str
    contents: Contents
    compact_revision: int
    hash: int  # as reported by Maintenance.Hash
    path: Path


def server_hash(calls):
    return calls("Maintenance/Hash", pb.HashRequest()).hash


@pytest.fixture(scope="module", params=["etcd", "kvstore"])
def saved(request, tmp_path_factory):
    path = tmp_path_factory.mktemp("saved") / "snapshot.db"
    with running_cluster(request.param) as cluster:
        endpoint, calls = cluster.endpoints[0], cluster.members[0].calls
        populate(calls)
        if request.param == "kvstore":  # quotas add a bbolt bucket that etcd must ignore
            output_of(KVCTL, f"--endpoints={endpoint}", "quota", "set", "k", "--keys", "1000")
        compacted = 44  # the revision at which populate() compacts
        original_contents = contents(calls, compacted)
        hash_ = server_hash(calls)
        chunks = list(calls.method("unary_stream", "Maintenance/Snapshot")(pb.SnapshotRequest(), timeout=30))
        # kvctl saves etcd's snapshot, and etcdctl saves kvstore's.
        program = KVCTL if request.param == "etcd" else (program_path("etcdctl"),)
        output = output_of(program, f"--endpoints={endpoint}", "snapshot", "save", str(path))
        assert output == f"Snapshot saved at {path}\n"
    data = b"".join(chunk.blob for chunk in chunks[:-1])
    assert chunks[-1].blob == hashlib.sha256(data).digest()
    assert [chunk.remaining_bytes for chunk in chunks[:-1]] == [
        *range(len(data) - CHUNK_BYTES, 0, -CHUNK_BYTES),
        0,
    ]
    assert not chunks[0].HasField("header")
    yield SavedSnapshot(request.param, original_contents, compacted, hash_, path)


@pytest.mark.slow
@pytest.mark.parametrize("form", ["simple", "json", "fields", "table"])
def test_snapshot_status_equals_etcdutls(saved, form, capfdbinary):
    """etcdutl runs bbolt's own check of every page before it prints anything."""
    words = ["snapshot", "status", str(saved.path), "-w", form]
    etcdutl_output = output_of((program_path("etcdutl"),), *words)
    assert kvctl(words) == 0
    assert capfdbinary.readouterr().out.decode() == etcdutl_output
    if form == "json":
        assert json.loads(etcdutl_output)["revision"] == saved.contents.revision


@pytest.mark.slow
def test_hash_equals_that_of_the_snapshot(saved):
    """For both servers, the result of Maintenance.Hash can be computed from the snapshot file alone."""
    with Database(str(saved.path)) as database:
        buckets = [
            (name, [(key, value) for key, value in content if isinstance(value, bytes)])
            for name, content in database.root
            if isinstance(content, Bucket)
        ]
    assert hash_of(buckets) == saved.hash


@pytest.mark.parametrize(
    ("saved", "server"),
    # etcd to etcd does not involve kvstore
    [("kvstore", "etcd"), ("kvstore", "kvstore"), ("etcd", "kvstore")],
    indirect=["saved"],
)
def test_restored_snapshot_serves_the_same_data(saved, server, tmp_path):
    """The comparison covers keys, values, revisions, versions, leases and all uncompacted history."""
    program = (program_path("etcdutl"),) if server == "etcd" else KVCTL
    flags = [] if server == "etcd" else ["--bump-revision=0", f"--wal-dir={tmp_path}/log"]
    with running_cluster(
        server,
        prepare=lambda member: restore(program, saved.path, member, *flags),
    ) as cluster:
        calls = cluster.members[0].calls
        assert contents(calls, saved.compact_revision) == saved.contents
        calls.put(b"after", b"it")
        assert calls.range_all().header.revision == saved.contents.revision + 1
        assert_passwords(calls)


# The origin of the snapshot does not matter for this test.
@pytest.mark.deep
@pytest.mark.parametrize("saved", ["etcd"], indirect=True)
def test_restored_cluster_accepts_a_new_member(saved, tmp_path):
    """With the default options, a watch from an old revision gets an error, and a fourth member can join, although no
    log contains the restored state."""
    with running_cluster(
        "kvstore", size=3, prepare=lambda member: restore(KVCTL, saved.path, member)
    ) as cluster:
        learner = new_member("m4", tmp_path)

        def add():
            """Adds the learner, and returns the response header. Returns None while the new cluster still rejects
            membership changes."""
            try:
                request = pb.MemberAddRequest(peerURLs=[learner.peer_url], isLearner=True)
                return cluster.members[0].calls("Cluster/MemberAdd", request).header
            except grpc.RpcError as problem:
                assert "unhealthy" in str(problem) or "not enough started" in str(problem), problem
                return None

        add_header = wait_for(add, "a member is added")
        learner.join(f"{cluster.members[0].flag('initial-cluster')},m4={learner.peer_url}")
        cluster.members.append(learner)
        learner.serve()
        members = [member.calls for member in cluster.members]
        revision = saved.contents.revision + 1_000_000_000
        expected = [kv[:2] for kv in saved.contents.newest]
        for calls in members:
            result = calls.range_all()
            assert [(kv.key, kv.value) for kv in result.kvs] == expected
            assert (result.header.revision, result.header.cluster_id) == (revision, add_header.cluster_id)
        # The hash covers the membership, so the hashes agree only after all members have applied the fourth member's
        # changes.
        wait_for(lambda: len({server_hash(calls) for calls in members}) == 1, "equal members hash equally")
        with pytest.raises(grpc.RpcError, match="compacted"):
            members[1].range_all(saved.contents.revision)
        create = pb.WatchCreateRequest(key=b"\0", range_end=b"\0", start_revision=saved.contents.revision)
        watch = members[2].stream("Watch/Watch", pb.WatchRequest(create_request=create))
        assert next(watch.responses).created
        cancellation = next(watch.responses)
        assert (cancellation.canceled, cancellation.compact_revision) == (True, revision)
        watch.close()
