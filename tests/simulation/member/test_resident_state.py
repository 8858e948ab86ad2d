"""Members reject the leases, keys, users and roles that would not fit into their memory, and can end every lease."""

from dataclasses import replace
from itertools import batched, count
from random import Random

import pytest

from kvstore.member.commands import Kind
from kvstore.member.state.deletion_cost import lease_cost
from kvstore.member.state.lessor import EXPIRED
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.shared.memory_budget import MIB, MemoryBudget
from tests.simulation.member.three_members import NO_FAULTS, ThreeMembers

BUDGET = MemoryBudget(40 * MIB)
FULL = ("TooManyLeases", "TooManyUsers", "have filled the member's memory")


class Cluster(ThreeMembers):
    def __init__(self, directory):
        super().__init__(directory, replace(NO_FAULTS, memory_bytes=BUDGET.total))
        self.machine = self.leader.machine

    def ask(self, method, request):
        """Returns the error of a request to the follower, or an empty string."""
        self.call(self.follower, f"/etcdserverpb.{method}", request)
        while not self.replies:
            self.run(0.01)
        return self.replies.pop().error

    def grant(self, lease, ttl_s=3600):
        return self.ask("Lease/LeaseGrant", pb.LeaseGrantRequest(ID=lease, TTL=ttl_s))

    def attach(self, lease, keys):
        return self.ask("KV/Txn", puts(lease, keys))

    def attach_unchecked(self, lease, keys):
        """Attaches keys as a member with a higher limit would."""
        for batch in batched(keys, 20, strict=False):
            self.leader.driver.enqueue(Kind.TXN, puts(lease, batch).SerializeToString(), lambda outcome: None)
            self.run(0.05)


def puts(lease, keys):
    return pb.TxnRequest(success=[{"request_put": {"key": key, "lease": lease}} for key in keys])


def names(lease, first, number, length=10_000):
    return [(b"%d/%d/" % (lease, index)).ljust(length, b"x") for index in range(first, first + number)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_the_state_and_the_deletion_of_any_lease_fit_together(tmp_path, seed):
    random, cluster, numbers, refusals = Random(seed), Cluster(tmp_path), count(0, 20), 0
    leases = [lease for lease in range(1, 9) if not cluster.grant(lease)]
    while refusals < 20:
        lease, number = random.choice(leases), next(numbers)
        if random.random() < 0.8:
            error = cluster.attach(lease, names(lease, number, random.randrange(1, 20)))
        else:
            error = cluster.ask("Auth/RoleAdd", pb.AuthRoleAddRequest(name=str(number).ljust(20_000)))
        assert not error or any(reason in error for reason in FULL)
        refusals += bool(error)
        largest = max(lease_cost(cluster.machine.lessor.get(lease)) for lease in leases)
        assert cluster.machine.resident_bytes + largest <= BUDGET.state
    for lease in leases:
        before = cluster.machine.revision
        assert not cluster.ask("Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=lease))
        assert cluster.machine.revision <= before + 1
    for name in list(cluster.machine.auth.roles):
        assert not cluster.ask("Auth/RoleDelete", pb.AuthRoleDeleteRequest(role=name))
    assert cluster.machine.resident_bytes == 0 and not cluster.machine.lessor.large


def test_a_full_lease_blocks_only_its_own_new_keys(tmp_path):
    cluster = Cluster(tmp_path)
    cluster.grant(1)
    error = next(filter(None, (cluster.attach(1, names(1, first, 5)) for first in range(0, 1000, 5))))
    assert "spread the keys over several leases" in error
    assert not cluster.attach(1, names(1, 0, 5))
    assert not cluster.grant(2) and not cluster.attach(2, names(2, 0, 5))
    assert not cluster.ask("Auth/RoleAdd", pb.AuthRoleAddRequest(name="role"))


@pytest.mark.parametrize("ending", ["revocation", "expiry"])
def test_an_oversized_lease_blocks_nothing_and_ends_in_parts(tmp_path, ending):
    cluster = Cluster(tmp_path)
    cluster.grant(1, 3600 if ending == "revocation" else 5)
    cluster.attach_unchecked(1, names(1, 0, 160))
    assert not cluster.grant(2) and not cluster.attach(2, [b"other"])
    before = cluster.machine.revision
    if ending == "revocation":
        assert not cluster.ask("Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=1))
    cluster.run(7.0)
    assert cluster.machine.lessor.leases() == [2] and cluster.machine.keyspace.key_count == 1
    assert cluster.machine.revision > before + 1


def test_a_lease_that_has_lost_keys_is_not_renewed_by_the_next_leader(tmp_path):
    cluster = Cluster(tmp_path)
    cluster.grant(1)
    cluster.attach_unchecked(1, names(1, 0, 160))
    cluster.call(cluster.follower, "/etcdserverpb.Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=1))
    while cluster.machine.keyspace.key_count == 160:
        cluster.run(0.001)
    cluster.leader.driver.transfer_leadership(cluster.follower.id)
    lessor = cluster.follower.machine.lessor
    while not lessor.leading:
        cluster.run(0.001)
    assert lessor.renew([1], 1e-9) == [EXPIRED]
    cluster.run(7.0)
    assert [reply.error for reply in cluster.replies] == [""] and cluster.machine.keyspace.key_count == 0


def test_a_lease_slightly_above_the_threshold_blocks_no_other(tmp_path):
    cluster = Cluster(tmp_path)
    cluster.grant(1)
    cluster.attach_unchecked(1, names(1, 0, 105))
    assert BUDGET.leases < lease_cost(cluster.machine.lessor.get(1)) < cluster.machine.deletion_room()
    assert not cluster.grant(2) and not cluster.attach(2, [b"other"])
