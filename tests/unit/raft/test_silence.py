"""LeaderSilence: a leader whose host is down is replaced before the election timeout, but only if its heartbeats have
been regular. The tests use the default election timeout of 10 heartbeats."""

import pytest

from raft import Role
from raft.follower import HEARTBEATS_MIN, WINDOW_HEARTBEATS, LeaderSilence
from tests.unit.raft.scripted_cluster import led_cluster


def steady_cluster(size=3, *, ticks=HEARTBEATS_MIN + 10):
    cluster = led_cluster(size)
    cluster.run(ticks)
    return cluster


def ticks_until_new_leader(cluster, gone):
    """Returns the number of ticks until a node other than the old leader, `gone`, is the leader."""
    for ticks in range(1, 40):
        cluster.run(1)
        if any(node.is_leader for name, node in cluster.nodes.items() if name != gone):
            return ticks
    raise AssertionError("nobody leads")


@pytest.mark.parametrize("size", [3, 5])
def test_a_vanished_leader_is_replaced_after_half_the_election_timeout(size):
    cluster = steady_cluster(size)
    cluster.isolated = {1}
    assert ticks_until_new_leader(cluster, gone=1) <= 7


def test_a_new_leader_has_the_whole_election_timeout():
    cluster = steady_cluster(ticks=HEARTBEATS_MIN // 2)
    cluster.isolated = {1}
    assert ticks_until_new_leader(cluster, gone=1) >= 10


def test_the_full_election_timeout_applies_after_irregular_heartbeats():
    cluster = steady_cluster()
    cluster.isolated = {1}
    cluster.run(4)
    cluster.isolated = set()
    cluster.run(20)
    assert cluster.nodes[1].is_leader
    cluster.isolated = {1}
    assert ticks_until_new_leader(cluster, gone=1) >= 9


def test_one_follower_that_receives_nothing_does_not_depose_the_leader():
    cluster = steady_cluster()
    term = cluster.nodes[1].term
    for _ in range(30):
        cluster.network = [message for message in cluster.network if message.to != 3 or message.sender != 1]
        for node in list(cluster.nodes):
            cluster.step(node, "tick")
            cluster.network = [m for m in cluster.network if m.to != 3 or m.sender != 1]
        cluster.deliver()
    assert cluster.nodes[1].is_leader and cluster.nodes[1].term == term
    cluster.run(2)
    assert cluster.nodes[3].role == Role.FOLLOWER and cluster.nodes[3].leader_id == 1


def test_a_late_heartbeat_stops_raising_the_limit_after_two_windows():
    silence = LeaderSilence(election_ticks=10, heartbeat_ticks=1)
    assert silence.limit == 0
    silence.heard(3)
    for _ in range(HEARTBEATS_MIN):
        silence.tick()
    assert silence.limit == 7
    for _ in range(2 * WINDOW_HEARTBEATS):
        silence.heard(1)
        silence.tick()
    assert silence.limit == 5
