"""The kvstore.v1.Readiness service on real members, with broken streams and killed members and leaders."""

import grpc
import pytest

from kvstore.pb.readiness_pb2 import Announcement, AnnounceRequest, AnnounceResponse, KeepAlive, Withdraw
from tools.launcher.calls import Calls
from tools.launcher.cluster import running_cluster
from tools.launcher.waiting import wait_for

LONG_MS = 60_000
ANNOUNCED, RENEWED = AnnounceResponse.ANNOUNCED, AnnounceResponse.RENEWED
WITHDRAWN = AnnounceResponse.WITHDRAWN


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running_cluster(size=3, directory=tmp_path_factory.mktemp("announce")) as running:
        yield running


class Announcer:
    """An Announce stream to one member, on a separate connection."""

    def __init__(self, member):
        self._calls = Calls(member.endpoint)
        self.ask = self._calls.stream("/kvstore.v1.Readiness/Announce").exchange

    def announce(self, key, lease, *, grace_ms, ttl_ms=LONG_MS):
        request = Announcement(key=key, value=b"v", lease_id=lease, ttl_ms=ttl_ms, grace_ms=grace_ms)
        return self.ask(AnnounceRequest(announce=request))

    def disconnect(self):
        """Closes the connection without a withdrawal, like the kernel when a process is killed."""
        self._calls.close()


def read_kv(member, key):
    response = member.calls.range(key)
    return response.kvs[0] if response.kvs else None


def test_instance_is_announced_renewed_and_withdrawn(cluster):
    announcer, key = Announcer(cluster.members[0]), b"plain"
    response = announcer.announce(key, 101, grace_ms=500)
    assert (response.kind, response.lease_id, response.ttl_ms) == (ANNOUNCED, 101, LONG_MS)
    for member in cluster.members:
        kv = read_kv(member, key)
        assert (kv.mod_revision, kv.lease, kv.value) == (response.header.revision, 101, b"v")
    assert announcer.ask(AnnounceRequest(keep_alive=KeepAlive())).kind == RENEWED
    withdrawal = announcer.ask(AnnounceRequest(withdraw=Withdraw()))
    assert (withdrawal.kind, withdrawal.header.revision) == (WITHDRAWN, response.header.revision + 1)
    assert read_kv(cluster.members[2], key) is None
    announcer.disconnect()


@pytest.mark.slow
def test_instance_of_a_broken_stream_is_withdrawn_after_its_grace_period(cluster):
    leader = cluster.leader()
    member = next(peer for peer in cluster.members if peer is not leader)
    announcer, without_grace = Announcer(member), Announcer(member)
    announcer.announce(b"graceful", 201, grace_ms=3000)
    without_grace.announce(b"at once", 202, grace_ms=0)
    announcer.disconnect()
    without_grace.disconnect()
    wait_for(lambda: read_kv(member, b"at once") is None, "the withdrawal without a grace period")
    assert read_kv(member, b"graceful") is not None
    leader.kill()
    wait_for(lambda: read_kv(member, b"graceful") is None, "the withdrawal by the new leader", 10.0)
    leader.serve()


def test_announcer_that_reconnects_in_time_keeps_its_instance(cluster):
    first, second, third = cluster.members
    revision = (announcer := Announcer(first)).announce(b"moving", 301, grace_ms=500).header.revision
    first.kill()
    wait_for(lambda: second.status() is not None and cluster.leader() is not first, "a new leader")
    announcer.disconnect()
    response = Announcer(second).announce(b"moving", 301, grace_ms=500)
    assert response.header.revision == revision, "the reconnect caused a write"
    kv = read_kv(third, b"moving")
    assert kv is not None and kv.mod_revision == revision
    first.serve()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("invalid", "text"),
    [
        (Announcement(lease_id=1), "etcdserver: key is not provided"),
        (Announcement(key=b"k"), "kvstore: lease_id must be a positive number chosen at random"),
        (
            Announcement(key=b"k", lease_id=1, ttl_ms=1),
            "kvstore: ttl_ms is 1, but must be from 500 to 86400000",
        ),
        (
            Announcement(key=b"k", lease_id=1, grace_ms=-1),
            "kvstore: grace_ms is -1, but must not be negative",
        ),
    ],
)
def test_invalid_announcements_are_refused(cluster, invalid, text):
    with pytest.raises(grpc.RpcError) as rejection:
        Announcer(cluster.members[0]).ask(AnnounceRequest(announce=invalid))
    assert (rejection.value.code(), rejection.value.details()) == (grpc.StatusCode.INVALID_ARGUMENT, text)
