"""kvstore.v1.Readiness on real members: streams that break, members and leaders that die. Who wants the name of another
is in tests/integration/routing/test_announce_states.py."""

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
    with running_cluster(size=3, directory=tmp_path_factory.mktemp("announce")) as made:
        yield made


class Announcer:
    """One stream to one member."""

    def __init__(self, member):
        self._calls = Calls(member.endpoint)
        self.ask = self._calls.stream("/kvstore.v1.Readiness/Announce").exchange

    def announce(self, key, lease, *, grace_ms, ttl_ms=LONG_MS):
        request = Announcement(key=key, value=b"v", lease_id=lease, ttl_ms=ttl_ms, grace_ms=grace_ms)
        return self.ask(AnnounceRequest(announce=request))

    def break_off(self):
        """Closes the connection without a withdrawal, like the kernel when a process is killed."""
        self._calls.close()


def stored(member, key):
    found = member.calls.range(key)
    return found.kvs[0] if found.kvs else None


def test_instance_is_announced_renewed_and_withdrawn(cluster):
    announcer, key = Announcer(cluster.members[0]), b"plain"
    told = announcer.announce(key, 101, grace_ms=500)
    assert (told.kind, told.lease_id, told.ttl_ms) == (ANNOUNCED, 101, LONG_MS)
    for member in cluster.members:
        found = stored(member, key)
        assert (found.mod_revision, found.lease, found.value) == (told.header.revision, 101, b"v")
    assert announcer.ask(AnnounceRequest(keep_alive=KeepAlive())).kind == RENEWED
    gone = announcer.ask(AnnounceRequest(withdraw=Withdraw()))
    assert (gone.kind, gone.header.revision) == (WITHDRAWN, told.header.revision + 1)
    assert stored(cluster.members[2], key) is None
    announcer.break_off()


def test_instance_of_a_broken_stream_is_withdrawn_after_its_grace_period(cluster):
    leader = cluster.leader()
    member = next(each for each in cluster.members if each is not leader)
    announcer, at_once = Announcer(member), Announcer(member)
    announcer.announce(b"graceful", 201, grace_ms=3000)
    at_once.announce(b"at once", 202, grace_ms=0)
    announcer.break_off()
    at_once.break_off()
    wait_for(lambda: stored(member, b"at once") is None, "one without a grace is gone")
    assert stored(member, b"graceful") is not None
    leader.kill()
    wait_for(lambda: stored(member, b"graceful") is None, "the new leader lets it go", 10.0)
    leader.serve()


def test_announcer_that_reconnects_in_time_keeps_its_instance(cluster):
    first, second, third = cluster.members
    revision = (announcer := Announcer(first)).announce(b"moving", 301, grace_ms=500).header.revision
    first.kill()
    wait_for(lambda: second.status() is not None and cluster.leader() is not first, "another leads")
    announcer.break_off()
    told = Announcer(second).announce(b"moving", 301, grace_ms=500)
    assert told.header.revision == revision, "nothing was written"
    found = stored(third, b"moving")
    assert found is not None and found.mod_revision == revision
    first.serve()


@pytest.mark.parametrize(
    ("wrong", "text"),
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
def test_invalid_announcements_are_refused(cluster, wrong, text):
    with pytest.raises(grpc.RpcError) as refused:
        Announcer(cluster.members[0]).ask(AnnounceRequest(announce=wrong))
    assert (refused.value.code(), refused.value.details()) == (grpc.StatusCode.INVALID_ARGUMENT, text)
