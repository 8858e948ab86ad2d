"""Cluster bootstrap through a discovery service: etcd's v3 protocol served by kvstore, or etcd's v2 API."""

from contextlib import ExitStack, contextmanager

import pytest

from tests.support.http import fetch
from tools.launcher.cluster import new_member, running_cluster
from tools.launcher.waiting import wait_for


@contextmanager
def v3_service():
    with running_cluster() as service:
        service.members[0].calls.put(b"/_etcd/registry/blue/_config/size", b"3")
        yield [f"--discovery-endpoints=http://{service.endpoints[0]}", "--discovery-token=blue"]


@contextmanager
def v2_service():
    with running_cluster("etcd", flags=["--enable-v2"]) as service:
        token = f"http://{service.endpoints[0]}/v2/keys/discovery/blue"
        assert fetch(f"{token}/_config/size", b"value=3", method="PUT")[0] == 201
        yield [f"--discovery={token}"]


@pytest.mark.deep
@pytest.mark.parametrize("service", [v3_service, v2_service])
def test_discovery_forms_a_cluster_and_refuses_further_members(tmp_path, service):
    with ExitStack() as stack:
        with service() as flags:
            members = [new_member(f"m{number}", tmp_path, flags, peers="") for number in range(4)]
            for member in members:
                stack.callback(member.close)
            for member in members[:3]:
                member.start()
            wait_for(lambda: all(peer.status() and peer.status().leader for peer in members[:3]), "a leader")
            assert {peer.name for peer in members[0].calls.members()} == {"m0", "m1", "m2"}
            members[3].start()
            assert members[3].wait_exit() == 1
            assert "discovery: cluster is full" in members[3].log_path.read_text()
        members[1].kill()
        members[1].start()  # a bootstrapped member restarts without the discovery service
        wait_for(members[1].status, "the restart")


def test_discovery_token_without_a_size_is_reported(tmp_path):
    with running_cluster() as service:
        flags = [f"--discovery-endpoints={service.endpoints[0]}", "--discovery-token=red"]
        member = new_member("m1", tmp_path, flags, peers="")
        member.start()
        assert member.wait_exit() == 1
        assert "put /_etcd/registry/red/_config/size NUMBER_OF_MEMBERS" in member.log_path.read_text()
