"""Tests the rules of the Raft thesis that no golden script (test_golden.py) covers, and known bugs of other
implementations. Test names start with the section of the thesis."""

import pytest

from raft import (
    AppendEntries,
    AppendResponse,
    CommitNotice,
    Entry,
    HardState,
    Heartbeat,
    HeartbeatResponse,
    InstallSnapshot,
    PreVoteResponse,
    ProposalDropped,
    ReadIndexRequest,
    ReadIndexResponse,
    Role,
    SnapshotMeta,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)
from tests.unit.raft.scripted_cluster import ScriptedCluster, led_cluster


def test_3_4_own_vote_counts_when_it_is_durable():
    """If a candidate counted its own vote before the write, it could crash, forget the vote, and vote again."""
    cluster = ScriptedCluster(3)
    cluster.hold(1)
    cluster.step(1, "campaign")
    cluster.deliver()
    cluster.step(1, "step", VoteResponse(2, 1, cluster.nodes[1].term, True))
    assert cluster.nodes[1].role == Role.CANDIDATE
    cluster.release(1)
    assert cluster.nodes[1].is_leader


def test_3_4_one_vote_per_term_even_after_a_restart():
    cluster = ScriptedCluster(3)
    cluster.step(3, "step", VoteRequest(1, 3, 5, 0, 0))
    cluster.crash(3)
    cluster.start(3)
    cluster.step(3, "step", VoteRequest(2, 3, 5, 0, 0))
    votes = [m for m in cluster.network if isinstance(m, VoteResponse)]
    assert [(m.to, m.granted) for m in votes] == [(2, False)]
    assert cluster.disks[3].hard_state == HardState(5, 1, 0)


def test_3_5_entries_with_a_gap_or_decreasing_terms_are_ignored():
    cluster = ScriptedCluster(3)
    for invalid_entries in ([Entry(2, 1, b"")], [Entry(1, 2, b""), Entry(2, 1, b"")], [Entry(1, 9, b"")]):
        cluster.step(2, "step", AppendEntries(1, 2, 2, 0, 0, invalid_entries, 0))
    assert cluster.nodes[2].last_index == 0


def test_3_5_follower_commits_only_entries_known_to_match():
    """Row 12 of tests/simulation/mutants/FOUND.md."""
    cluster = ScriptedCluster(3)
    cluster.step(2, "step", AppendEntries(1, 2, 1, 0, 0, [Entry(1, 1, b"a"), Entry(2, 1, b"b")], 0))
    cluster.step(2, "step", AppendEntries(3, 2, 2, 1, 1, [], 2))
    assert cluster.nodes[2].commit == 1


def test_3_6_1_no_vote_for_a_shorter_log():
    cluster = ScriptedCluster(3)
    cluster.step(2, "step", AppendEntries(1, 2, 1, 0, 0, [Entry(1, 1, b"a")], 0))
    cluster.network.clear()
    for request in (VoteRequest(3, 2, 5, 0, 0), VoteRequest(3, 2, 6, 9, 0)):
        cluster.nodes[2].leader_id = 0
        cluster.step(2, "step", request)
    assert [m.granted for m in cluster.network if isinstance(m, VoteResponse)] == [False, False]


def test_3_6_2_entries_of_older_terms_are_not_committed_by_counting():
    """Figure 3.7. n1 has an entry of term 1 and becomes leader of term 2. Its no-op is not yet replicated."""
    cluster = led_cluster(3, pre_vote=False, check_quorum=False)
    cluster.isolated = {2, 3}
    cluster.propose(1, "old")
    cluster.deliver()
    cluster.crash(1)
    cluster.start(1)
    cluster.isolated = set()
    cluster.step(1, "campaign")
    cluster.deliver(rounds=2)
    raft = cluster.nodes[1]
    assert raft.role == Role.LEADER and raft.term == 2
    committed = raft.log.committed
    cluster.network.clear()
    for node in (2, 3):
        cluster.step(1, "step", AppendResponse(node, 1, 2, 2))
    assert raft.log.committed == committed < 2
    for node in (2, 3):
        cluster.step(1, "step", AppendResponse(node, 1, 2, 3))
    assert raft.log.committed == 3


def test_6_4_read_waits_for_a_heartbeat_round_that_began_after_it():
    """Row 23 of tests/simulation/mutants/FOUND.md: a response to an older heartbeat does not confirm a newer read."""
    cluster = led_cluster(3)
    raft = cluster.nodes[1]
    cluster.step(1, "read_index", 70)
    first = next(m.context for m in cluster.network if isinstance(m, Heartbeat))
    cluster.network.clear()
    cluster.step(1, "read_index", 71)
    second = next(m.context for m in cluster.network if isinstance(m, Heartbeat))
    assert first != second
    cluster.step(1, "step", HeartbeatResponse(2, 1, raft.term, first))
    assert cluster.take_lines()[-1] == "n1 may read 70 at 1"
    cluster.step(1, "step", HeartbeatResponse(3, 1, raft.term, first))
    assert cluster.take_lines() == []
    cluster.step(1, "step", HeartbeatResponse(3, 1, raft.term, second))
    assert cluster.take_lines() == ["n1 may read 71 at 1"]


def test_6_4_new_leader_serves_no_read_before_its_first_commit():
    """Row 22 of tests/simulation/mutants/FOUND.md."""
    cluster = ScriptedCluster(3)
    cluster.step(1, "campaign")
    cluster.deliver(rounds=4)
    assert cluster.nodes[1].is_leader and cluster.nodes[1].commit == 0
    cluster.step(1, "read_index", 70)
    assert not any(isinstance(m, Heartbeat) for m in cluster.network)
    cluster.deliver()
    assert "n1 may read 70 at 1" in cluster.take_lines()


def test_6_4_reads_fail_when_leadership_is_lost():
    cluster = led_cluster(3)
    cluster.isolated = {1}
    cluster.step(1, "read_index", 70)
    cluster.network.clear()
    cluster.step(1, "step", Heartbeat(2, 1, 9, 0))
    assert "n1 cannot read 70" in cluster.take_lines()


def test_9_6_pre_votes_of_an_older_term_do_not_count():
    """Row 9 of tests/simulation/mutants/FOUND.md."""
    cluster = ScriptedCluster(3)
    cluster.step(1, "step", Heartbeat(2, 1, 4, 0))
    for _ in range(40):
        cluster.step(1, "tick")
    roles = []
    for term in (4, 5):
        cluster.step(1, "step", PreVoteResponse(2, 1, term, True))
        roles.append(cluster.nodes[1].role)
    assert roles == [Role.PRE_CANDIDATE, Role.CANDIDATE]


def test_isolated_node_with_a_higher_term_rejoins():
    """Row 5 of tests/simulation/mutants/FOUND.md: the leader learns the term from the response to its heartbeat."""
    cluster = led_cluster(3)
    cluster.nodes[3].become_follower(7, 0)
    cluster.pump(3)
    cluster.run(60)
    leaders = [node for node, raw_node in cluster.nodes.items() if raw_node.is_leader]
    assert len(leaders) == 1
    assert {raw_node.term for raw_node in cluster.nodes.values()} == {cluster.nodes[leaders[0]].term}
    assert cluster.nodes[leaders[0]].term >= 7


@pytest.mark.slow
def test_proposals_are_refused_above_the_uncommitted_limit():
    """Row 20 of tests/simulation/mutants/FOUND.md."""
    cluster = led_cluster(3)
    cluster.isolated = {2, 3}
    raw_node = cluster.nodes[1]
    raw_node.propose([b"x" * (200 << 20)])
    with pytest.raises(ProposalDropped, match="too much"):
        raw_node.propose([b"x" * (100 << 20)])


@pytest.mark.parametrize(
    "message",
    [
        Heartbeat(2, 2, 9, 9),
        AppendResponse(9, 1, 1, 5),
        AppendResponse(2, 1, 1, 10**9),
        AppendResponse(2, 1, 1, 10**9, True, 10**9, 10**9),
        CommitNotice(2, 1, 1, 10**9),
        HeartbeatResponse(2, 1, 1, 10**9),
        InstallSnapshot(2, 1, 1, SnapshotMeta(10**9, 1, ScriptedCluster(3).conf)),
        ReadIndexRequest(9, 1, 1, 1),
        ReadIndexResponse(2, 1, 1, 1, 10**9, True),
        TimeoutNow(9, 1, 1),
        VoteResponse(9, 1, 1, True),
        PreVoteResponse(9, 1, 2, True),
        AppendEntries(2, 1, 1, -5, -5, [], 0),
        Heartbeat(1, 1, 99, 1),
        Heartbeat(-3, 1, 99, 1),
    ],
    ids=lambda message: f"{type(message).__name__}-{message.sender}",
)
def test_leader_survives_any_message(message):
    """Row 10 of tests/simulation/mutants/FOUND.md: an invalid message must not trigger an assertion."""
    cluster = led_cluster(3)
    cluster.step(1, "step", message)
    raft = cluster.nodes[1]
    assert raft.role == Role.LEADER and raft.term == 1
    cluster.commit(1, "a")
    assert raft.log.committed == 2
