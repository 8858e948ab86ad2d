"""Adds, promotes, replaces and removes members, with etcdctl where possible, and kills them at every step."""

import asyncio
import re
import shutil
import subprocess
import time

import pytest

from kvstore.client import Client
from kvstore.client.sync import Client as SyncClient
from tests.support.guarantees import checking_guarantees
from tests.support.http import fetch
from tests.support.programs import run_kvctl
from tools.launcher.cluster import new_member, running_cluster
from tools.launcher.programs import program_path
from tools.launcher.waiting import wait_for

CATCH_UP_S = 120.0
"""The seconds in which a new member must replay the log, which keeps growing under load. On a busy host, that takes
longer than the default wait."""


def etcdctl(cluster, *words):
    endpoints = ",".join(member.endpoint for member in cluster.running)
    command = [program_path("etcdctl"), f"--endpoints={endpoints}", *words]
    return subprocess.run(command, capture_output=True, text=True, timeout=30)


def retry_etcdctl(cluster, *words, **wait_options):
    """Repeats an etcdctl command until it succeeds, because members may reject it temporarily. Returns its output."""
    attempts = []

    def attempt():
        attempts.append(etcdctl(cluster, *words))
        return attempts[-1].returncode == 0

    wait_for(attempt, lambda: f"etcdctl {' '.join(words)}: {attempts[-1].stderr}", **wait_options)
    return attempts[-1].stdout


def add(cluster, member, *flags, url="", state="existing"):
    """Adds a member as described in etcd's guide, without starting it. Returns the output of etcdctl."""
    output = retry_etcdctl(
        cluster, "member", "add", member.name, f"--peer-urls={url or member.peer_url}", *flags
    )
    member.join(output, state)
    return output


def grow(cluster, member):
    """Adds a member, and kills it while it joins, after it has joined, and after its promotion."""
    (member_id,) = re.findall(r"Member\s+([0-9a-f]+) added", add(cluster, member, "--learner"))
    cluster.members.append(member)
    for after_s in (0.25, 0.5, 0.8):  # roughly during imports, bootstrap and catch-up
        member.start()
        time.sleep(after_s)
        member.kill()
    result = etcdctl(cluster, "member", "promote", member_id)
    assert result.returncode != 0 or member.has_logged("ready to serve client requests")
    member.start()
    retry_etcdctl(cluster, "member", "promote", member_id, timeout_s=CATCH_UP_S)
    if len(cluster.members) > 2:  # a cluster of two voters cannot tolerate a failure
        member.kill()
        member.start()
    wait_for(member.is_voter, f"{member.name} votes", CATCH_UP_S)


def members_by_url(cluster):
    """Returns the member list as a map from peer URL to (ID, name, is learner)."""
    members = cluster.running[0].calls.members()
    return {member.peerURLs[0]: (f"{member.ID:x}", member.name, member.isLearner) for member in members}


def voters(cluster):
    members = members_by_url(cluster).values()
    assert not any(is_learner for _, _, is_learner in members)
    return {name for _, name, _ in members}


@pytest.mark.deep
def test_cluster_grows_and_shrinks_under_load(tmp_path):
    """No write is lost, and no read is stale."""
    new_members = [new_member(name, tmp_path) for name in ("m2", "m3", "m4", "m5")]
    with running_cluster() as cluster:
        founder, leader = cluster.members[0], new_members[1]
        endpoints = [*cluster.endpoints, *(member.endpoint for member in new_members)]
        with checking_guarantees(endpoints, "--for=5s") as checker:
            for member in new_members:
                grow(cluster, member)
                assert voters(cluster) == {member.name for member in cluster.members}
            if cluster.leader() is not leader:
                retry_etcdctl(cluster, "move-leader", members_by_url(cluster)[leader.peer_url][0])
            assert cluster.leader() is leader
            for member in (leader, founder):
                retry_etcdctl(cluster, "member", "remove", members_by_url(cluster)[member.peer_url][0])
                assert member.wait_exit() == 0
                assert member.has_logged("server error")
                cluster.members.remove(member)
            assert voters(cluster) == {"m2", "m4", "m5"}
        assert checker.status == 0, checker.output
        assert len(cluster.hashes()) == 1


@pytest.mark.slow
def test_reconfiguration_steps_of_etcds_guide(tmp_path):
    """Grows a cluster from one member, replaces a failed member, and shrinks the cluster to one member again. The
    cluster must accept writes after every step."""
    with running_cluster() as cluster:
        first = cluster.members[0]
        first.stop()
        shutil.copytree(first.data_dir, tmp_path / "copy")
        first.serve()

        def step(*words):
            retry_etcdctl(cluster, *words)
            retry_etcdctl(cluster, "put", "k", " ".join(words))

        def id_of(member):
            return members_by_url(cluster)[member.peer_url][0]

        # Add a member with an unreachable peer URL, and remove it.
        second, third, fourth = (new_member(name, tmp_path) for name in ("m2", "m3", "m4"))
        add(cluster, second, url="http://127.0.0.1:1")
        retry_etcdctl(cluster, "put", "k", "nobody is waited for")
        member_id, name, is_learner = members_by_url(cluster)["http://127.0.0.1:1"]
        assert (name, is_learner) == ("", False)  # etcd lists an unstarted member this way
        step("member", "remove", member_id)
        # Add two members, and start them in reverse order. One has --initial-cluster-state=new.
        add(cluster, second, state="new")
        add(cluster, third)
        for member in (third, second):
            retry_etcdctl(cluster, "put", "k", "v")
            cluster.members.append(member)
            member.start()
        for member in (second, third):
            wait_for(member.is_voter, f"{member.name} votes")
        # Give the first member the data directory that it had as a single member. It must not lead a second cluster.
        first.stop()
        first.data_dir.rename(tmp_path / "kept")
        (tmp_path / "copy").rename(first.data_dir)
        first.start()
        assert first.wait_exit() == 1
        assert "the data directory is an older copy" in first.log_lines()[-1]["error"]
        shutil.rmtree(first.data_dir)
        (tmp_path / "kept").rename(first.data_dir)
        first.serve()
        # Replace a failed member: add the replacement first, and then remove the failed member.
        third.kill()
        cluster.members.remove(third)
        add(cluster, fourth)
        cluster.members.append(fourth)
        fourth.start()
        wait_for(lambda: (s := fourth.status()) is not None and s.leader, "m4 has joined")
        assert not fourth.is_voter()  # with four voters, a quorum would need all three running members
        step("member", "remove", id_of(third))
        wait_for(fourth.is_voter, "m4 votes")
        # Restart the removed member, first with its data directory and then with an empty one.
        third.start()
        assert third.wait_exit() == 0
        assert any("permanently removed" in line.get("error", "") for line in third.log_lines())
        shutil.rmtree(third.data_dir)
        third.start()
        assert third.wait_exit() == 1
        assert "add it first" in third.log_path.read_text().splitlines()[-1]
        # Remove the leader until one member remains. The last member cannot be removed.
        while len(cluster.members) > 1:
            leader = cluster.leader()
            step("member", "remove", id_of(leader))
            assert leader.wait_exit() == 0
            cluster.members.remove(leader)
        (last,) = cluster.members
        result = etcdctl(cluster, "member", "remove", id_of(last))
        assert "not enough started members" in result.stderr
        retry_etcdctl(cluster, "put", "k", "v")


def test_a_member_joins_a_cluster_that_is_slow_to_answer(tmp_path):
    """The only existing member is paused for longer than the connection timeout while the new member starts."""
    member = new_member("m2", tmp_path)
    with running_cluster() as cluster:
        (first,) = cluster.members
        add(cluster, member, "--learner")
        cluster.members.append(member)
        first.pause()
        try:
            member.start()
            wait_for(
                lambda: member.has_logged("waiting for a member of the cluster to respond"), "m2 retries"
            )
        finally:
            first.resume()
        wait_for(lambda: (s := member.status()) is not None and s.leader and s.isLearner, "m2 has joined")


@pytest.mark.slow
def test_force_new_cluster_after_losing_the_majority(tmp_path):
    with running_cluster(size=3) as cluster:
        survivor = cluster.members[0]
        survivor.calls.put(b"kept", b"x")
        cluster.wait_equal()
        for member in cluster.members:
            member.kill()
        cluster.members = [survivor]
        survivor.serve("--force-new-cluster")
        assert voters(cluster) == {"m1"}
        assert survivor.stop() == -15
        survivor.serve()
        assert survivor.calls.range(b"kept").kvs[0].value == b"x"
        grow(cluster, new_member("m4", tmp_path))
        assert voters(cluster) == {"m1", "m4"}


@pytest.mark.slow
def test_a_forgotten_force_new_cluster_has_no_second_effect(tmp_path):
    with running_cluster(flags=["--force-new-cluster"]) as cluster:
        (first,) = cluster.members
        second = new_member("m2", tmp_path, flags=["--force-new-cluster"])
        add(cluster, second)
        cluster.members.append(second)
        second.start()
        wait_for(second.is_voter, "m2 votes")
        for member in cluster.members:
            member.stop()
            member.serve()
            assert len(member.calls.members()) == 2
            assert any("ignoring force-new-cluster" in line["msg"] for line in member.log_lines())
        second.stop()
        first.stop()
        (first.data_dir / "member/cluster-forced").unlink()
        first.serve()
        assert len(first.calls.members()) == 1


@pytest.mark.slow
def test_promotion_of_an_unresponsive_learner_fails_until_it_resumes(tmp_path):
    with running_cluster() as cluster:
        member = new_member("m2", tmp_path)
        (member_id,) = re.findall(r"Member\s+([0-9a-f]+) added", add(cluster, member, "--learner"))
        cluster.members.append(member)
        member.start()
        wait_for(lambda: member.has_logged("ready to serve client requests"), "m2 is ready")
        member.pause()
        result = etcdctl(cluster, "member", "promote", member_id)
        member.resume()
        assert result.returncode != 0
        retry_etcdctl(cluster, "member", "promote", member_id)
        wait_for(member.is_voter, "m2 votes")


def add_read_only_member(cluster, reader):
    """Adds a read-only member. It is not started yet."""
    words = ["member", "add", reader.name, f"--peer-urls={reader.peer_url}", "--read-only"]
    status, output, _ = run_kvctl([f"--endpoints={cluster.endpoints[0]}", *words])
    assert status == 0
    reader.join(output.decode())
    cluster.members.append(reader)


def is_ready(member):
    return fetch(f"http://{member.endpoint}/readyz")[0] == 200


def read_local(member, key):
    """Returns the values in the member's local state, without contacting the leader."""
    return [kv.value for kv in member.calls.range(key, serializable=True).kvs]


@pytest.mark.slow
def test_a_read_only_member_shares_the_port_of_another(tmp_path):
    """The read-only member accepts some of the connections, and returns the same results as the voter."""
    with running_cluster(flags=["--socket-reuse-port"]) as cluster:
        voter, reader = cluster.members[0], new_member("r1", tmp_path, ["--socket-reuse-port"])
        add_read_only_member(cluster, reader)
        for flag in ("listen-client-urls", "advertise-client-urls"):
            reader.set_flag(flag, voter.flag(flag))
        reader.start()
        wait_for(lambda: reader.has_logged("ready to serve client requests"), "the reader serves")
        responder_ids = set()
        for number in range(100):
            with SyncClient(voter.endpoint) as client:
                client.put("k", str(number))
            with SyncClient(voter.endpoint) as client:
                response = client.get("k")
            assert response.kvs[0].value == str(number).encode()
            responder_ids.add(response.header.member_id)
        assert len(responder_ids) == 2


@pytest.mark.slow
async def test_read_only_members_serve_without_the_cluster(tmp_path):
    with running_cluster() as cluster:
        voter = cluster.members[0]
        voter.calls.put(b"k", b"old")
        first, second = (new_member(name, tmp_path) for name in ("r1", "r2"))
        for member in (first, second):
            await asyncio.to_thread(add_read_only_member, cluster, member)
            member.start()
            wait_for(lambda: is_ready(member), f"{member.name} is ready")  # noqa: B023
        async with Client([first.endpoint]) as client, client.watch("k") as watch:
            await watch.created()
            await client.put("k", "new")  # the read-only member forwards the write
            assert (await watch.next(10)).events[0].kv.value == b"new"
        first.kill()
        voter.calls.put(b"k", b"newest")  # the write does not wait for read-only members
        wait_for(lambda: read_local(second, b"k") == [b"newest"], "r2 follows")
        async with Client([second.endpoint]) as client, client.watch("k") as watch:
            await watch.created()
            voter.kill()
            assert read_local(second, b"k") == [b"newest"]
            voter.start()
            wait_for(voter.status, "the cluster is back")
            voter.calls.put(b"k", b"back")
            assert (await watch.next(20)).events[0].kv.value == b"back"


@pytest.mark.deep
def test_founder_that_lost_its_disk_rejoins_with_the_same_flags():
    """In Kubernetes, the flags of a pod cannot be changed for a single start.

    The member first starts while no other member is running to reject it. etcd looks for lost data only at startup,
    whereas
    kvstore members also check on every peer connection."""
    with running_cluster(size=3) as cluster:
        retry_etcdctl(cluster, "put", "k", "v")
        *others, lost = cluster.members
        member_id, _, _ = members_by_url(cluster)[lost.peer_url]
        for member in cluster.members:
            wait_for(lambda: is_ready(member), f"{member.name} is ready")  # noqa: B023
        cluster.wait_equal()
        for member in cluster.members:
            member.kill()
        shutil.rmtree(lost.data_dir)
        lost.start()
        wait_for(lost.status, "the member without data responds")
        for member in others:
            member.start()
        assert lost.wait_exit() == 1  # it must not take part, because it has forgotten its votes
        # Either a peer rejects the member, or the member finds its own earlier entries in the log, whichever happens
        # first.
        reason = lost.log_lines()[-1]["error"]
        assert "has already been bootstrapped" in reason or "is an older copy" in reason
        shutil.rmtree(lost.data_dir)
        lost.start()  # this time the other members are running
        assert lost.wait_exit() == 1
        assert "add it as a new one" in lost.log_lines()[-1]["error"]
        retry_etcdctl(cluster, "member", "remove", member_id)
        retry_etcdctl(cluster, "member", "add", lost.name, f"--peer-urls={lost.peer_url}")
        lost.serve()
        assert lost.calls.range(b"k").kvs[0].value == b"v"
