"""Bugs that the simulator has found, each as the shortest run that shows it."""

from types import SimpleNamespace

from kvstore.member.replication import log_trimming
from kvstore.pb import etcdserverpb_pb2 as pb
from raft import Heartbeat
from tests.simulation.member.streams import WATCH
from tests.simulation.member.three_members import ThreeMembers

GRANT = "/etcdserverpb.Lease/LeaseGrant"
TIME_TO_LIVE = "/etcdserverpb.Lease/LeaseTimeToLive"


def test_batch_in_a_snapshot_is_not_applied_again(tmp_path, monkeypatch):
    """A follower proposes a write, which all other members apply. The follower receives it in a snapshot. When it
    proposes the next one, its outbox must not conclude that the first was lost, and propose it again."""
    monkeypatch.setattr(log_trimming, "STANDSTILL_S", 0.1)
    cluster = ThreeMembers(tmp_path)
    cluster.schedule.network.cut = {(each, cluster.follower.id) for each in (1, 2, 3)}  # it can only send
    cluster.put(cluster.follower, b"k", b"once")
    cluster.run(0.02)
    for number in range(60):
        cluster.put(cluster.leader, b"other", b"%d" % number)
        cluster.leader.machine.flushes.store_soon()  # or its log would not be trimmed yet
        cluster.run(0.005)
    assert cluster.values_written().count(b"once") == 1
    cluster.schedule.network.cut = set()
    cluster.run(1.0)
    assert cluster.schedule.recorder.snapshots_installed.total() == 1
    cluster.put(cluster.follower, b"next", b"v")
    cluster.run(3.0)
    assert cluster.values_written().count(b"once") == 1


def test_a_member_that_is_often_started_anew_trims_its_log(tmp_path):
    """It must count the entries that were in the log before it started."""
    cluster = ThreeMembers(tmp_path)
    member = cluster.follower
    for number in range(40):
        cluster.put(cluster.leader, b"k", b"%d" % number)
        cluster.run(0.1)
        member.machine.flushes.store_soon()
        cluster.run(0.5)
        member.stop()
        member.start()
        cluster.run(1.0)
    node = member.driver.node
    assert node.last_index >= 40
    assert node.last_index - node.first_index < 20


def test_time_to_live_at_a_member_that_lags(tmp_path):
    """A follower that has not yet applied a grant must not answer that the lease does not exist."""
    cluster = ThreeMembers(tmp_path)
    transport, follower = cluster.leader.driver._transport, cluster.follower.id
    send = transport.send
    grant = pb.LeaseGrantRequest(ID=7, TTL=60).SerializeToString()
    transport.send = lambda messages: send([each for each in messages if each.to != follower])
    cluster.schedule.servers.unary(cluster.leader.id, GRANT, grant, cluster.replies.append)
    cluster.run(0.1)
    assert [reply.error for reply in cluster.replies] == [""]
    assert not cluster.follower.machine.lessor.exists(7)
    ask = pb.LeaseTimeToLiveRequest(ID=7).SerializeToString()
    cluster.schedule.servers.unary(cluster.follower.id, TIME_TO_LIVE, ask, cluster.replies.append)
    cluster.run(0.1)
    transport.send = send
    cluster.run(1.0)
    assert [reply.error for reply in cluster.replies] == ["", ""]
    assert pb.LeaseTimeToLiveResponse.FromString(cluster.replies[1].message).TTL > 0


def test_a_finished_stream_creates_no_watch(tmp_path):
    """The client requests one more watch before it learns that the member has finished the stream."""
    cluster = ThreeMembers(tmp_path)
    member = cluster.follower
    ended = []
    listener = SimpleNamespace(on_message=lambda data, order: None, on_end=ended.append)
    stream = cluster.schedule.servers.stream(member.id, WATCH, listener, read_interval_s=0.1, buffer_scale=1)
    create = pb.WatchRequest()
    create.create_request.key = b"k"
    stream.send_to_server(create.SerializeToString())
    cluster.run(0.01)
    assert member.machine.hub.watcher_count == 1
    stream.send_to_server(b"not a request")
    stream.send_to_server(create.SerializeToString())
    cluster.run(1.0)
    assert len(ended) == 1 and "error unmarshalling request" in ended[0]
    assert member.machine.hub.watcher_count == 0


def test_an_old_leader_expires_nothing_in_its_successors_term(tmp_path):
    """A leader is paused, and another one is elected, which renews the lease. When the old leader continues, the
    lease is due by its own clock. A tick comes before the turn in which it learns that it does not lead any more
    (seed 6136)."""
    cluster = ThreeMembers(tmp_path)
    old = cluster.leader
    grant = pb.LeaseGrantRequest(ID=7, TTL=2).SerializeToString()
    cluster.schedule.servers.unary(old.id, GRANT, grant, cluster.replies.append)
    cluster.run(0.2)
    cluster.schedule.network.cut = {(a, b) for a in (1, 2, 3) for b in (1, 2, 3) if old.id in (a, b)}
    old.process.paused_until = cluster.schedule.simulator.now + 60
    cluster.run(1.0)
    new = next(
        each for each in cluster.schedule.members.values() if each is not old and each.driver.is_leader
    )
    renewed = []
    for _ in range(4):
        new.lease_manager.renew(7, lambda ttl_ms, problem: renewed.append(ttl_ms))
        cluster.run(0.5)
    assert renewed == [2000] * 4
    cluster.schedule.network.cut = set()
    old.process.paused_until = 0.0
    old.driver.received([Heartbeat(new.id, old.id, new.driver.term, 0)])
    old.lease_manager.tick()
    cluster.run(0.5)
    assert not cluster.schedule.history.lease_ends
