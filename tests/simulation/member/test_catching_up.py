"""Members that are catching up. On a network that is slow for the size of the store, they need only one snapshot while
clients write. The member list and the check before a removal do not count on them."""

from dataclasses import replace

import pytest

from kvstore.member.api.services.cluster import listed_members
from kvstore.member.replication import log_trimming
from kvstore.pb import etcdserverpb_pb2 as pb
from raft import AppendEntries
from tests.simulation.member.three_members import NO_FAULTS, ThreeMembers

MEMBER_ADD, MEMBER_REMOVE = "/etcdserverpb.Cluster/MemberAdd", "/etcdserverpb.Cluster/MemberRemove"
SLOW_NETWORK = replace(NO_FAULTS, snapshot_bytes_per_s=15e3)  # a snapshot takes about 3 s


def has_caught_up(cluster):
    return cluster.leader.machine.applied_index - cluster.follower.machine.applied_index < 5


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    """A cluster whose follower is down, and needs entries that the other members have trimmed from their logs."""
    monkeypatch.setattr(log_trimming, "STANDSTILL_S", 0.5)
    cluster = ThreeMembers(tmp_path, SLOW_NETWORK)
    cluster.follower.on_stopped = lambda member: None  # no automatic restart
    cluster.follower.stop()
    cluster.write(1.0, 100)
    return cluster


@pytest.mark.deep
def test_one_snapshot_is_enough_under_load(cluster):
    """The log is not trimmed while a snapshot is being sent, nor until the follower has the entries that follow it."""
    cluster.follower.start()
    cluster.write(6.0, 100)
    assert cluster.schedule.recorder.snapshots_installed.total() == 1
    assert has_caught_up(cluster)


@pytest.mark.deep
def test_a_snapshot_is_used_although_another_member_leads_when_it_arrives(cluster):
    """The new leader waits for the transfer to finish, and does not send another snapshot."""
    cluster.follower.start()
    cluster.write(1.0, 100)
    assert cluster.schedule.recorder.snapshots_installed.total() == 0
    former, members = cluster.leader, cluster.schedule.members.values()
    cluster.leader = next(each for each in members if each not in (former, cluster.follower))
    former.driver.transfer_leadership(cluster.leader.id)
    cluster.run(0.5)
    assert cluster.leader.driver.is_leader
    cluster.write(6.0, 100)
    recorder = cluster.schedule.recorder
    assert (recorder.snapshots_sent, recorder.snapshots_installed.total()) == (1, 1)
    assert has_caught_up(cluster)


def test_a_started_member_is_listed_as_a_learner_until_it_votes(tmp_path):
    cluster = ThreeMembers(tmp_path)
    cluster.follower.on_stopped = lambda member: None  # no automatic restart
    cluster.follower.stop()  # This postpones the promotion.
    cluster.call(cluster.leader, MEMBER_ADD, pb.MemberAddRequest(peerURLs=["http://new:2380"]))
    cluster.run(0.5)
    new_id = pb.MemberAddResponse.FromString(cluster.replies[0].message).member.ID

    def listing():
        (member,) = (each for each in listed_members(cluster.leader.machine) if each.ID == new_id)
        return bool(member.name), member.isLearner, new_id in cluster.leader.driver.node.conf.voters

    assert listing() == (False, False, False)  # Scripts for etcd expect an unstarted voter.
    cluster.schedule.join(new_id)
    cluster.run(3.0)
    assert listing() == (True, True, False)
    cluster.follower.start()
    cluster.run(3.0)
    assert listing() == (True, False, True)


@pytest.mark.parametrize("trouble", ["lacks an entry", "does not respond"])
def test_a_removal_needs_more_than_a_connection_to_the_other_voters(tmp_path, trouble):
    cluster = ThreeMembers(tmp_path)
    leader, follower = cluster.leader, cluster.follower
    (other_id,) = {1, 2, 3} - {leader.id, follower.id}
    received = follower.driver.received
    if trouble == "lacks an entry":
        follower.driver.received = lambda messages: received(
            [message for message in messages if not isinstance(message, AppendEntries)]
        )
        cluster.put(leader, b"k", b"v")
    else:
        follower.driver.received = lambda messages: None
        follower.driver.node.tick = lambda: None
    cluster.run(1.5)
    cluster.call(leader, MEMBER_REMOVE, pb.MemberRemoveRequest(ID=other_id))
    cluster.run(1.5)
    assert cluster.replies[-1].error == "Unhealthy"
    follower.driver.received = received
    cluster.run(0.5)
    cluster.call(leader, MEMBER_REMOVE, pb.MemberRemoveRequest(ID=other_id))
    cluster.run(0.5)
    assert other_id not in leader.machine.cluster.members


def test_the_leader_stays_while_its_quorum_is_receiving_one_long_message(tmp_path):
    """On a slow link, the heartbeats wait behind a large append for several election timeouts."""
    cluster = ThreeMembers(tmp_path)
    leader, follower = cluster.leader, cluster.follower
    (other,) = set(cluster.schedule.members.values()) - {leader, follower}
    other.on_stopped = lambda member: None  # no automatic restart
    other.stop()
    follower.driver.received = lambda messages: None
    for _ in range(100):
        follower.driver.report_receiving(leader.id)
        cluster.run(0.05)
        assert leader.driver.is_leader and follower.driver.leader_id == leader.id
    for _ in range(60):  # Another member's data says nothing about the leader.
        follower.driver.report_receiving(other.id)
        cluster.run(0.05)
    assert not leader.driver.is_leader and not follower.driver.leader_id
