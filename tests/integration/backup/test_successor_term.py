"""A cluster never has its predecessor's ID together with a lower Raft term, because Patroni would reject its
responses."""

import shutil
import time
from unittest import mock

import pytest

from tests.support.programs import run_kvctl
from tools.launcher.cluster import QUICK_ELECTIONS, running_cluster

pytestmark = pytest.mark.slow
RESTORE_FLAGS = ("name", "data-dir", "initial-cluster", "initial-advertise-peer-urls")


def save(member, path):
    assert run_kvctl(["--endpoints", member.endpoint, "snapshot", "save", str(path)])[0] == 0


def restore(member, snapshot, *flags, clock_ahead_s=0):
    """Replaces the data directory of a member, which is stopped first."""
    member.close()
    shutil.rmtree(member.data_dir, ignore_errors=True)
    flags = [*flags, *(f"--{name}={member.flag(name)}" for name in RESTORE_FLAGS)]
    # Compiled code does not see a replaced module, so the function itself is replaced.
    with mock.patch("time.time", lambda now=time.time: now() + clock_ahead_s):
        status, _, errors = run_kvctl(["snapshot", "restore", str(snapshot), *flags])
    assert status == 0, errors


def hold_election(member):
    """Restarts the only member of a cluster, and returns the header of its next response."""
    member.close()
    member.serve()
    return member.calls.put(b"key", b"value").header


def test_a_second_restore_of_one_snapshot_has_a_higher_term(tmp_path):
    with running_cluster(flags=QUICK_ELECTIONS) as cluster:
        (member,) = cluster.members
        save(member, tmp_path / "saved.db")
        restore(member, tmp_path / "saved.db", clock_ahead_s=-60)
        hold_election(member)
        before = hold_election(member)
        assert before.raft_term < time.time() - 50
        restore(member, tmp_path / "saved.db")
        after = hold_election(member)
        assert after.cluster_id == before.cluster_id and after.raft_term > before.raft_term


def test_members_that_keep_the_cluster_id_agree_on_a_higher_term_despite_their_clocks(tmp_path):
    with running_cluster(size=3, flags=QUICK_ELECTIONS) as cluster:
        save(cluster.members[0], tmp_path / "saved.db")
        cluster.leader().close()
        before = cluster.leader().calls.put(b"key", b"value").header
        for member, ahead_s in zip(cluster.members, (-time.time(), 0, 3600)):
            restore(member, tmp_path / "saved.db", "--new-cluster-id=false", clock_ahead_s=ahead_s)
        *quorum, late_member = cluster.members
        for group in (quorum, [late_member]):
            for member in group:
                member.start()
            cluster.wait_ready()
            for member in cluster.running:
                after = member.calls.put(b"key", b"value").header
                assert after.cluster_id == before.cluster_id
                assert after.raft_term > before.raft_term and after.revision > before.revision
                before.revision = after.revision
        assert len(cluster.hashes()) == 1


def test_a_cluster_that_is_forced_from_a_member_that_missed_elections_has_a_higher_term():
    with running_cluster(size=3, flags=QUICK_ELECTIONS) as cluster:
        survivor, *others = cluster.members
        survivor.close()
        for _ in range(2):
            for member in others:
                member.close()
            for member in others:
                member.start()
            cluster.wait_ready()
        before = others[0].calls.range(b"key").header
        for member in others:
            member.close()
        survivor.serve("--force-new-cluster")
        after = survivor.calls.range(b"key").header
        assert after.cluster_id == before.cluster_id and after.raft_term > before.raft_term


def test_a_cutover_to_the_same_id_with_a_lower_term_is_rejected(tmp_path):
    def advertise_default_url(member):
        member.set_flag("initial-advertise-peer-urls", "http://localhost:2380")
        member.set_flag("initial-cluster", f"{member.name}=http://localhost:2380")

    with (
        running_cluster(flags=QUICK_ELECTIONS, prepare=advertise_default_url) as old,
        running_cluster(flags=QUICK_ELECTIONS, prepare=advertise_default_url) as new,
    ):
        # A single founder chooses a random ID, so the target starts from a copy of the empty source.
        members = source, target = old.members[0], new.members[0]
        for member in members:
            member.close()
        shutil.rmtree(target.data_dir)
        shutil.copytree(source.data_dir, target.data_dir)
        for member in members:
            member.serve()
        hold_election(old.members[0])
        command = ["migrate", f"--from={old.endpoints[0]}", f"--endpoints={new.endpoints[0]}"]
        command.append(f"--state={tmp_path}/state.json")
        status, _, errors = run_kvctl([*command, "--cutover"])
        assert status == 1 and b"a new --initial-cluster-token" in errors
        old.members[0].calls.put(b"still", b"writable")
        assert run_kvctl(command)[0] == 0  # Clients start afresh after a plain copy.
