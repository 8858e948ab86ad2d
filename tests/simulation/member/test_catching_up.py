"""A member restarts while clients write, and the network is slow for the size of the store. The member must catch up
with a single snapshot."""

from dataclasses import replace

import pytest

from kvstore.member.replication import log_trimming
from tests.simulation.member.three_members import NO_FAULTS, ThreeMembers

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


def test_one_snapshot_is_enough_under_load(cluster):
    """The log is not trimmed while a snapshot is being sent, nor until the follower has the entries that follow it."""
    cluster.follower.start()
    cluster.write(6.0, 100)
    assert cluster.schedule.recorder.snapshots_installed.total() == 1
    assert has_caught_up(cluster)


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
