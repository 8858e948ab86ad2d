"""On simulated members, a lease that is being renewed survives a stall of the leader, and an abandoned one expires."""

from dataclasses import replace

from kvstore.pb import etcdserverpb_pb2 as pb
from tests.simulation.member.three_members import NO_FAULTS, ThreeMembers

GRANT = "/etcdserverpb.Lease/LeaseGrant"
RENEWED, ABANDONED = 7, 8
TTL_S = 1


def grant_leases(cluster):
    for lease_id in (RENEWED, ABANDONED):
        request = pb.LeaseGrantRequest(ID=lease_id, TTL=TTL_S).SerializeToString()
        cluster.schedule.servers.unary(cluster.leader.id, GRANT, request, cluster.replies.append)
    cluster.run(0.05)


def keep_renewing(cluster, seconds):
    for _ in range(round(3 * seconds / TTL_S)):
        cluster.follower.lease_manager.renew(RENEWED, lambda ttl_ms, problem: None)
        cluster.run(TTL_S / 3)


def ended_leases(cluster):
    return [end.lease for end in cluster.schedule.history.lease_ends]


def test_lease_survives_a_full_write_buffer(tmp_path):
    """Flushes are suspended, as during a defragmentation. The driver waits for them without spinning."""
    cluster = ThreeMembers(tmp_path, replace(NO_FAULTS, memory_bytes=256_000))
    leader, turns = cluster.leader, []
    grant_leases(cluster)
    leader.machine.storage.is_suspended = True
    while not leader.driver.unapplied:
        cluster.put(leader, b"k", bytes(4_000))
        cluster.run(0.01)
    leader.driver.on_turn.append(lambda: turns.append(None))
    keep_renewing(cluster, 5.0)
    assert leader.driver.unapplied
    assert len(turns) < 1_000, "only ticks and messages wake the driver"

    leader.machine.storage.is_suspended = False
    leader.machine.wake()
    keep_renewing(cluster, 3.0)
    assert ended_leases(cluster) == [ABANDONED]


def test_lease_survives_a_short_loss_of_the_quorum(tmp_path):
    """Messages to the leader are lost when the leases have 0.3 s left. The loss is too short to depose the
    leader.
    """
    cluster = ThreeMembers(tmp_path)
    leader, term = cluster.leader, cluster.leader.driver.term
    grant_leases(cluster)
    cluster.run(TTL_S - 0.35)
    cluster.schedule.network.cut = {(sender, leader.id) for sender in (1, 2, 3)}
    cluster.run(0.34)
    cluster.schedule.network.cut = set()
    keep_renewing(cluster, 3.0)
    assert leader.driver.term == term
    assert ended_leases(cluster) == [ABANDONED]
