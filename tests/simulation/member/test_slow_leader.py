"""A leader whose disk is slow transfers leadership within a second, and only once."""

from dataclasses import replace

import pytest

from kvstore.member.replication.slow_leader import PAUSE_S
from tests.simulation.member.three_members import NO_FAULTS, ThreeMembers


def leaders(cluster):
    return [each.id for each in cluster.schedule.members.values() if each.driver.is_leader]


@pytest.mark.deep
def test_a_leader_with_a_slow_disk_hands_over_once(tmp_path):
    cluster = ThreeMembers(tmp_path, replace(NO_FAULTS, disk_delay_s=0.005))
    cluster.write(PAUSE_S + 2, 20)
    assert leaders(cluster) == [cluster.leader.id]
    cluster.leader.slow_disk_until = cluster.schedule.simulator.now + 60
    cluster.write(1, 20)
    (successor,) = leaders(cluster)
    assert successor != cluster.leader.id
    cluster.write(2 * PAUSE_S, 20)
    assert leaders(cluster) == [successor]
    assert all(not reply.error for reply in cluster.replies)
