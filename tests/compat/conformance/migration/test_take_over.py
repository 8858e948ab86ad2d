"""kvstore started where an etcd ran, with the same flags: it serves everything, and etcd's files stay as they are."""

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

COMPACTED = 44  # by populate()


def files(folder):
    """Digest of every file."""
    paths = sorted(path for path in Path(folder).rglob("*") if path.is_file())
    return {str(path): hashlib.sha256(path.read_bytes()).hexdigest() for path in paths}


def write_without_storing(calls):
    """Writes that are only in etcd's log, because etcd is killed before it stores them (within 100 ms)."""
    for number in range(20):
        calls.put(b"last%d" % (number % 5), b"%d" % number, 7)
    calls("Lease/LeaseGrant", pb.LeaseGrantRequest(ID=99, TTL=500))
    calls.put(b"ends", b"with its lease", 99)
    calls("Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=99))
    password = pb.AuthUserChangePasswordRequest(name="reader", password="of reader")
    calls("Auth/UserChangePassword", password)
    calls("Auth/RoleAdd", pb.AuthRoleAddRequest(name="late"))


@pytest.fixture
def killed():
    """An etcd that holds a bit of everything."""
    with running_cluster("etcd") as cluster:
        (member,) = cluster.members
        populate(member.calls)
        write_without_storing(member.calls)
        member.kill()
        yield member


def test_member_takes_over_etcds_data_and_etcd_can_return(killed):
    etcd, kvstore = killed, with_server("kvstore", killed)
    folder = etcd.flag("data-dir")
    before, calls = files(folder), etcd.calls
    kvstore.start()
    try:
        kvstore.wait_ready()
        taken = contents(calls, COMPACTED)
        assert before.items() <= files(folder).items()
        with open(f"{folder}/member/snap/db", "rb") as database, pytest.raises(BlockingIOError):
            fcntl.flock(database, fcntl.LOCK_EX | fcntl.LOCK_NB)  # as etcd does when it starts
        kvstore.kill()
        kvstore.serve()
        assert contents(calls, COMPACTED) == taken
        calls.put(b"new", b"in kvstore")
        assert_passwords(calls)
    finally:
        kvstore.close()
    etcd.serve()
    assert contents(calls, COMPACTED) == taken, "etcd does not serve what kvstore took over"
    etcd.kill()

    kvstore.start()  # etcd has only run meanwhile
    kvstore.wait_ready()
    kvstore.close()
    etcd.serve()
    for _ in range(2):  # a single etcd 3.5.1 acknowledges its latest write before it is on disk
        calls.put(b"new", b"in etcd")
    etcd.kill()
    kvstore.start()
    assert kvstore.wait_exit() == 1
    said = kvstore.log_tail()
    assert "cannot be merged" in said
    aside = next(line for line in said.splitlines() if line.startswith("mv "))
    subprocess.run(aside, shell=True, check=True)
    kvstore.start()
    try:
        kvstore.wait_ready()
        assert [kv.value for kv in calls.range_all().kvs if kv.key == b"new"] == [b"in etcd"]
    finally:
        kvstore.close()


def test_a_rehearsal_changes_nothing():
    with running_cluster("etcd") as cluster:
        (etcd,) = cluster.members
        kvstore = with_server("kvstore", etcd)
        populate(etcd.calls)
        save = [program_path("etcdctl"), "--endpoints", etcd.endpoint, "snapshot", "save"]
        subprocess.run([*save, f"{etcd.data_dir}/snapshot.db"], check=True, capture_output=True)
        for _ in range(2):  # the second goes on with the copy of the first
            etcd.calls.put(b"since", b"then")
            kvstore.start("--dry-run")
            assert kvstore.wait_exit() == 0
        assert kvstore.log_path.read_text().count("equal to etcd's, by its hash") == 2
        etcd.calls.put(b"still", b"served")
        etcd.kill()
        kvstore.serve()
        assert kvstore.calls.range(b"still").kvs[0].value == b"served"
        kvstore.stop()
        kvstore.start("--dry-run")
        assert kvstore.wait_exit() == 1
        assert "has already taken over from this etcd" in kvstore.log_tail()
        kvstore.close()


def test_a_cluster_moves_while_it_serves():
    """Nothing that a client was told is lost or done twice, and revisions go on."""
    with running_cluster("etcd", size=3) as cluster:
        populate(cluster.members[0].calls)
        write_without_storing(cluster.members[0].calls)
        with running_successors(cluster) as moved:
            with contextlib.ExitStack() as stack:
                load = CounterLoad(cluster.endpoints, stack)
                first, last = moved.members[0], moved.members[2]
                last.kill()  # it goes on where it was
                last.start()
                cluster.members[0].kill()
                wait_for(lambda: first.has_logged("took over the data of etcd"), "a member in etcd's place")
                first.kill()  # the operator has changed their mind: etcd goes on, and kvstore follows again
                cluster.members[0].start()
                cluster.members[0].wait_ready()
                load.wait_for_writes()
                first.start()
                kill_etcd(cluster, load.wait_for_writes)
                load.check()
            moved.wait_ready()
            assert len(moved.hashes()) == 1
            assert_passwords(moved.members[0].calls)
