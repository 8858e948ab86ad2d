"""kvstore starts in etcd's data directory with the same flags. It serves all the data, and leaves etcd's files
unchanged."""

import contextlib
import fcntl
import hashlib
import subprocess
from pathlib import Path

import pytest

from kvstore.pb import etcdserverpb_pb2 as pb
from tests.support.etcd.cutover import CounterLoad
from tests.support.etcd.snapshots import assert_passwords, contents, populate
from tests.support.successors import kill_etcd, running_successors, with_server
from tools.launcher.cluster import running_cluster
from tools.launcher.programs import program_path
from tools.launcher.waiting import wait_for

COMPACTED = 44  # the revision at which populate() compacts


def file_digests(folder):
    """Maps the path of every file in the directory to its SHA-256 digest."""
    paths = sorted(path for path in Path(folder).rglob("*") if path.is_file())
    return {str(path): hashlib.sha256(path.read_bytes()).hexdigest() for path in paths}


def write_without_storing(calls):
    """Makes writes that exist only in etcd's log if etcd is killed before its next backend commit (within 100 ms)."""
    for number in range(20):
        calls.put(b"last%d" % (number % 5), b"%d" % number, 7)
    calls("Lease/LeaseGrant", pb.LeaseGrantRequest(ID=99, TTL=500))
    calls.put(b"ends", b"with its lease", 99)
    calls("Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=99))
    password = pb.AuthUserChangePasswordRequest(name="reader", password="of reader")
    calls("Auth/UserChangePassword", password)
    calls("Auth/RoleAdd", pb.AuthRoleAddRequest(name="late"))


@pytest.fixture
def killed_etcd():
    """Yields a killed etcd member that has every kind of data."""
    with running_cluster("etcd") as cluster:
        (member,) = cluster.members
        populate(member.calls)
        write_without_storing(member.calls)
        member.kill()
        yield member


def test_member_takes_over_etcds_data_and_etcd_can_return(killed_etcd):
    etcd, kvstore = killed_etcd, with_server("kvstore", killed_etcd)
    folder = etcd.flag("data-dir")
    etcd_digests, calls = file_digests(folder), etcd.calls
    kvstore.start()
    try:
        kvstore.wait_ready()
        kvstore_contents = contents(calls, COMPACTED)
        assert etcd_digests.items() <= file_digests(folder).items()
        with open(f"{folder}/member/snap/db", "rb") as database, pytest.raises(BlockingIOError):
            fcntl.flock(database, fcntl.LOCK_EX | fcntl.LOCK_NB)  # as etcd does when it starts
        kvstore.kill()
        kvstore.serve()
        assert contents(calls, COMPACTED) == kvstore_contents
        calls.put(b"new", b"in kvstore")
        assert_passwords(calls)
    finally:
        kvstore.close()
    etcd.serve()
    assert contents(calls, COMPACTED) == kvstore_contents, "etcd does not serve what kvstore took over"
    etcd.kill()

    kvstore.start()  # etcd has run in between, but has received no writes
    kvstore.wait_ready()
    kvstore.close()
    etcd.serve()
    for _ in range(2):  # a single etcd 3.5.1 acknowledges its latest write before it is on disk
        calls.put(b"new", b"in etcd")
    etcd.kill()
    kvstore.start()
    assert kvstore.wait_exit() == 1
    log = kvstore.log_tail()
    assert "cannot be merged" in log
    move_command = next(line for line in log.splitlines() if line.startswith("mv "))
    subprocess.run(move_command, shell=True, check=True)
    kvstore.start()
    try:
        kvstore.wait_ready()
        assert [kv.value for kv in calls.range_all().kvs if kv.key == b"new"] == [b"in etcd"]
    finally:
        kvstore.close()


@pytest.mark.slow
def test_a_dry_run_changes_nothing():
    with running_cluster("etcd") as cluster:
        (etcd,) = cluster.members
        kvstore = with_server("kvstore", etcd)
        populate(etcd.calls)
        save_command = [program_path("etcdctl"), "--endpoints", etcd.endpoint, "snapshot", "save"]
        subprocess.run([*save_command, f"{etcd.data_dir}/snapshot.db"], check=True, capture_output=True)
        for _ in range(2):  # the second dry run reuses the copy of etcd's database that the first one made
            etcd.calls.put(b"since", b"then")
            kvstore.start("--dry-run")
            assert kvstore.wait_exit() == 0
        assert kvstore.log_path.read_text().count("equal to etcd's, by its hash") == 2
        for _ in range(2):  # a single etcd 3.5.1 acknowledges its latest write before it is on disk
            etcd.calls.put(b"still", b"served")
        etcd.kill()
        kvstore.serve()
        assert kvstore.calls.range(b"still").kvs[0].value == b"served"
        kvstore.stop()
        kvstore.start("--dry-run")
        assert kvstore.wait_exit() == 1
        assert "has already taken over from this etcd" in kvstore.log_tail()
        kvstore.close()


@pytest.mark.slow
def test_a_cluster_is_taken_over_while_it_serves():
    """No acknowledged write is lost or repeated, and the revisions continue."""
    with running_cluster("etcd", size=3) as cluster:
        populate(cluster.members[0].calls)
        write_without_storing(cluster.members[0].calls)
        with running_successors(cluster) as successors:
            with contextlib.ExitStack() as stack:
                load = CounterLoad(cluster.endpoints, stack)
                first, last = successors.members[0], successors.members[2]
                last.kill()  # after the restart, it resumes following etcd
                last.start()
                cluster.members[0].kill()
                wait_for(
                    lambda: first.has_logged("took over the data of etcd"), "the first member takes over"
                )
                first.kill()  # The operator aborts the takeover: etcd resumes, and kvstore follows it again.
                cluster.members[0].start()
                cluster.members[0].wait_ready()
                load.wait_for_writes()
                first.start()
                kill_etcd(cluster, load.wait_for_writes)
                load.check()
            successors.wait_ready()
            assert len(successors.hashes()) == 1
            assert_passwords(successors.members[0].calls)
