"""Bugs that the simulator has found, each reduced to a short scripted run."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from kvstore.member.replication import log_trimming
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.shared.scheduler import blocking_scheduler
from raft import Heartbeat
from tests.simulation.member.options import MEMORY_LIMITS
from tests.simulation.member.streams import WATCH
from tests.simulation.member.three_members import NO_FAULTS, PUT, ThreeMembers

DELETE_RANGE = "/etcdserverpb.KV/DeleteRange"
TXN = "/etcdserverpb.KV/Txn"
MEMBER_ADD = "/etcdserverpb.Cluster/MemberAdd"
MEMBER_REMOVE = "/etcdserverpb.Cluster/MemberRemove"
GRANT = "/etcdserverpb.Lease/LeaseGrant"
TIME_TO_LIVE = "/etcdserverpb.Lease/LeaseTimeToLive"


def test_batch_in_a_snapshot_is_not_applied_again(tmp_path, monkeypatch):
    """A follower proposes a write, which all other members apply. The follower receives it in a snapshot. When it
    proposes the next one, its outbox must not conclude that the first was lost, and propose it again."""
    monkeypatch.setattr(log_trimming, "STANDSTILL_S", 0.1)
    cluster = ThreeMembers(tmp_path)
    # The follower can only send.
    cluster.schedule.network.cut = {(each, cluster.follower.id) for each in (1, 2, 3)}
    cluster.put(cluster.follower, b"k", b"once")
    cluster.run(0.02)
    for number in range(60):
        cluster.put(cluster.leader, b"other", b"%d" % number)
        cluster.leader.machine.flushes.store_soon()  # the log is trimmed only after a flush
        cluster.run(0.005)
    assert cluster.values_written().count(b"once") == 1
    cluster.schedule.network.cut = set()
    cluster.run(1.0)
    assert cluster.schedule.recorder.snapshots_installed.total() == 1
    cluster.put(cluster.follower, b"next", b"v")
    cluster.run(3.0)
    assert cluster.values_written().count(b"once") == 1


@pytest.mark.deep
def test_a_member_that_restarts_often_trims_its_log(tmp_path):
    """The member must count the entries that were in its log before it started."""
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
    transport.send = lambda messages: send([each for each in messages if each.to != follower])
    cluster.call(cluster.leader, GRANT, pb.LeaseGrantRequest(ID=7, TTL=60))
    cluster.run(0.1)
    assert [reply.error for reply in cluster.replies] == [""]
    assert not cluster.follower.machine.lessor.exists(7)
    cluster.call(cluster.follower, TIME_TO_LIVE, pb.LeaseTimeToLiveRequest(ID=7))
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
    """A leader is paused, and another one is elected, which renews the lease. When the old leader resumes, the lease
    has expired by its clock. Its lease timer fires before the turn in which it learns that it has been deposed."""
    cluster = ThreeMembers(tmp_path)
    old_leader = cluster.leader
    cluster.call(old_leader, GRANT, pb.LeaseGrantRequest(ID=7, TTL=2))
    cluster.run(0.2)
    cluster.schedule.network.cut = {(a, b) for a in (1, 2, 3) for b in (1, 2, 3) if old_leader.id in (a, b)}
    old_leader.process.paused_until = cluster.schedule.simulator.now + 60
    cluster.run(1.0)
    new_leader = next(
        each for each in cluster.schedule.members.values() if each is not old_leader and each.driver.is_leader
    )
    renewed = []
    for _ in range(4):
        new_leader.lease_manager.renew(7, lambda ttl_ms, problem: renewed.append(ttl_ms))
        cluster.run(0.5)
    assert renewed == [2000] * 4
    cluster.schedule.network.cut = set()
    old_leader.process.paused_until = 0.0
    old_leader.driver.received([Heartbeat(new_leader.id, old_leader.id, new_leader.driver.term, 0)])
    old_leader.lease_manager.tick()
    cluster.run(0.5)
    assert not cluster.schedule.history.lease_ends


@pytest.mark.parametrize("command", ["delete range", "transaction"])
def test_time_to_live_lists_the_keys_at_the_revision_of_its_header(tmp_path, command):
    """A large command changes the keys of a lease over several steps, and its revision appears only in the last step.
    A response that is built between those steps must not show a part of the command."""
    cluster = ThreeMembers(tmp_path, replace(NO_FAULTS, step_items=1, bulk_items=1, slice_steps=1))
    member, keys = cluster.follower, [b"k%02d" % number for number in range(20)]
    cluster.call(member, GRANT, pb.LeaseGrantRequest(ID=7, TTL=60))
    cluster.run(0.1)
    for key in [b"a", *keys]:
        cluster.call(member, PUT, pb.PutRequest(key=key, lease=7))
    cluster.run(0.5)
    before = member.machine.revision
    expected_keys = {before: [b"a", *keys], before + 1: [b"a"]}
    if command == "delete range":
        path, detach_keys = DELETE_RANGE, pb.DeleteRangeRequest(key=b"k", range_end=b"l")
    else:
        puts = [pb.RequestOp(request_put=pb.PutRequest(key=key)) for key in keys]
        path, detach_keys = TXN, pb.TxnRequest(success=puts)
    list_keys, replies = pb.LeaseTimeToLiveRequest(ID=7, keys=True).SerializeToString(), []
    # Hold back the leader's responses with the remaining time, and release one after each turn of the member.
    # The member builds each response immediately, so that every step of the command is observed.
    member.machine.scheduler.start = blocking_scheduler().start
    waiting = []
    with patch.object(member.lease_manager, "remaining", lambda lease_id, done: waiting.append(done)):
        for _ in range(200):
            cluster.schedule.servers.unary(member.id, TIME_TO_LIVE, list_keys, replies.append)
        cluster.run(0.1)
    member.driver.on_turn.append(lambda: waiting and waiting.pop()(60_000, None))
    cluster.call(member, path, detach_keys)
    cluster.run(10.0)
    assert [reply.error for reply in replies] == [""] * 200
    responses = [pb.LeaseTimeToLiveResponse.FromString(reply.message) for reply in replies]
    assert {response.header.revision for response in responses} == set(expected_keys)
    for response in responses:
        assert list(response.keys) == expected_keys[response.header.revision]


def test_a_member_with_the_lowest_simulated_memory_limit_accepts_transactions(tmp_path):
    """Otherwise, schedules with this limit would pass without ever applying a transaction."""
    cluster = ThreeMembers(tmp_path, replace(NO_FAULTS, memory_bytes=min(MEMORY_LIMITS)))
    puts = [pb.RequestOp(request_put=pb.PutRequest(key=b"k%d" % number)) for number in range(6)]
    nested = pb.RequestOp(request_txn=pb.TxnRequest(success=puts[3:]))
    cluster.call(cluster.leader, TXN, pb.TxnRequest(success=[*puts[:3], nested], failure=puts))
    cluster.run(0.5)
    assert [reply.error for reply in cluster.replies] == [""]
    assert len(cluster.values_written()) == 6


@pytest.mark.parametrize("is_learner", [False, True])
def test_member_add_returns_the_member_even_if_it_is_already_removed(tmp_path, is_learner):
    """The follower that serves MemberAdd receives no Raft messages until another client has removed the new member."""
    cluster = ThreeMembers(tmp_path)
    leader, follower = cluster.leader, cluster.follower
    transport = leader.driver._transport
    send = transport.send

    def send_until_the_member_is_added(messages):
        is_added = len(leader.machine.cluster.members) > 3
        send([message for message in messages if not (is_added and message.to == follower.id)])

    transport.send = send_until_the_member_is_added
    urls = ["http://new:2380"]
    cluster.call(follower, MEMBER_ADD, pb.MemberAddRequest(peerURLs=urls, isLearner=is_learner))
    cluster.run(0.1)
    (new_id,) = leader.machine.cluster.members.keys() - {1, 2, 3}
    assert not cluster.replies
    cluster.call(leader, MEMBER_REMOVE, pb.MemberRemoveRequest(ID=new_id))
    cluster.run(1.0)
    assert [reply.error for reply in cluster.replies] == ["", ""]
    response = pb.MemberAddResponse.FromString(cluster.replies[1].message)
    assert response.member == pb.Member(ID=new_id, peerURLs=urls, isLearner=is_learner)
    assert [member.ID for member in response.members] == [1, 2, 3]
