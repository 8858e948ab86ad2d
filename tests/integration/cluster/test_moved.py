"""Members that restart at different addresses, as containers do."""

import pytest

from tools.launcher.cluster import QUICK_ELECTIONS, running_cluster
from tools.launcher.ports import free_ports
from tools.launcher.waiting import wait_for


def peer_urls(member):
    return {peer.name: peer.peerURLs[0] for peer in member.calls.members()}


@pytest.mark.deep
def test_cluster_moves_to_new_addresses():
    with running_cluster(size=3, flags=QUICK_ELECTIONS) as cluster:
        first = cluster.members[0]
        first.calls.put(b"k", b"v")
        for member in cluster.members:
            member.stop()
        ports = free_ports(4)
        urls = {member.name: f"http://127.0.0.1:{port}" for member, port in zip(cluster.members, ports)}
        initial_cluster = "--initial-cluster=" + ",".join(f"{name}={url}" for name, url in urls.items())

        def start(member, *more):
            url = urls[member.name]
            member.start(f"--listen-peer-urls={url}", f"--initial-advertise-peer-urls={url}", *more)

        for member in cluster.members:
            start(member, initial_cluster)
        cluster.wait_ready()
        assert first.calls.range(b"k").kvs[0].value == b"v"
        wait_for(lambda: peer_urls(first) == urls, "the cluster's list has the new addresses")

        last = cluster.members[-1]
        last.stop()
        urls[last.name] = f"http://127.0.0.1:{ports[-1]}"
        start(last)  # with the original --initial-cluster
        cluster.wait_ready()
        wait_for(lambda: peer_urls(first) == urls, "the list has the address of the last member")
