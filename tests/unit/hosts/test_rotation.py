"""A seeded model of CA rotations in which hosts go off, join, leave, and act on old reads."""

import base64
from dataclasses import dataclass, replace
from random import Random

import pytest

from kvstore.hosts import rotation
from kvstore.hosts.records import Cluster, Fleet, Host, HostStatus, fingerprint
from tests.support.depth import scaled


@dataclass
class Disk:
    """A host's certificates, and the cluster's record as the host last read it."""

    trusted: tuple
    issuer: str
    seen: Cluster
    is_on: bool = True


class Model:
    def __init__(self, random):
        self.random, self.disks = random, {}
        ca = self.new_ca()
        self.fleet = Fleet(cluster=Cluster(trusted=(ca,), signer=fingerprint(ca)))
        self.join()

    def new_ca(self):
        return base64.b64encode(self.random.randbytes(9)).decode()

    def join(self):
        name, cluster = self.random.randbytes(4).hex(), self.fleet.cluster
        self.fleet.hosts[name] = Host(name, name)
        self.disks[name] = Disk(cluster.fingerprints, cluster.signer, cluster)

    def command(self, target):
        cluster = self.fleet.cluster
        if not cluster.next_signer:
            self.fleet.cluster = rotation.started(cluster, self.new_ca(), target)
        elif target == "finish":
            self.fleet.cluster = replace(cluster, rotation_target=target)

    def upkeep(self):
        if after := rotation.advanced(self.fleet):
            assert rotation.advanced(self.fleet, ["an obstacle"]) is None
            order = rotation.STAGES.index
            assert order(rotation.stage(after)) <= order(self.fleet.cluster.rotation_target)
            self.fleet.cluster = after

    def agent(self, name, step):
        disk, cluster = self.disks[name], self.fleet.cluster
        if step == 0:
            disk.seen = cluster
        elif step == 1:
            disk.trusted = disk.seen.fingerprints
        elif step == 2 and disk.issuer != disk.seen.signer:
            self.disks[name] = Disk(cluster.fingerprints, cluster.signer, cluster)
        elif step == 3:
            self.fleet.statuses[name] = HostStatus(trusted=disk.trusted, issuer=disk.issuer)

    def step(self):
        random = self.random
        name, draw = random.choice(list(self.disks)), random.randrange(100)
        if draw < 2 and len(self.disks) < 5:
            self.join()
        elif draw < 3 and len(self.disks) > 1:
            del self.disks[name], self.fleet.hosts[name]
        elif draw < 6:
            self.disks[name].is_on = False
        elif draw < 12:
            self.disks[name].is_on = True
        elif draw < 15:
            self.fleet.statuses.pop(name, None)
        elif draw < 20:
            self.command(random.choice(rotation.STAGES))
        elif draw < 35:
            self.upkeep()
        elif self.disks[name].is_on:
            self.agent(name, random.randrange(4))


@pytest.mark.parametrize("seed", range(scaled(20)))
def test_all_hosts_always_accept_each_other_and_the_rotation_ends(seed):
    model = Model(Random(seed))
    first_ca = model.fleet.cluster.signer
    for _ in range(2000):
        model.step()
        cluster = model.fleet.cluster
        assert rotation.has_finished(cluster) == (cluster.signer != first_ca and not cluster.next_signer)
        assert all(
            one.issuer in other.trusted for one in model.disks.values() for other in model.disks.values()
        )
    model.command("finish")
    new_ca = model.fleet.cluster.next_signer
    for _ in rotation.STAGES:
        for name in model.disks:
            for step in range(4):
                model.agent(name, step)
        model.upkeep()
    assert {(disk.trusted, disk.issuer) for disk in model.disks.values()} == {((new_ca,), new_ca)}
