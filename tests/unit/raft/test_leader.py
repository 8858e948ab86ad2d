"""Leadership transfer and loss, stale acknowledgements, and followers that have lost acknowledged entries."""

import contextlib
from copy import deepcopy
from dataclasses import replace

import pytest

from raft import NOBODY, AppendResponse, Change, ChangeKind, EntriesLost, HardState, TimeoutNow
from tests.unit.raft.scripted_cluster import ScriptedCluster, led_cluster


def test_only_one_voter_is_told_to_campaign():
    """Two candidates in one term would split the votes, and another election would be needed."""
    cluster = led_cluster(5)
    cluster.step(1, "transfer_leadership", 3)
    cluster.step(1, "transfer_to_longest_log")
    cluster.step(1, "transfer_leadership", 4)
    recipients = [message.to for message in cluster.network if isinstance(message, TimeoutNow)]
    assert recipients == [3]
    cluster.deliver()
    assert cluster.nodes[3].is_leader


def test_removed_leader_transfers_leadership_once():
    cluster = led_cluster(4)
    cluster.step(1, "propose_config", [Change(ChangeKind.REMOVE, 1)])
    cluster.deliver(rounds=2)  # the removal is committed, so n1 is no longer a voter
    cluster.step(1, "transfer_to_longest_log")
    assert len([message for message in cluster.network if isinstance(message, TimeoutNow)]) == 1


def test_transfers_do_not_prolong_a_leader_without_a_quorum():
    cluster = led_cluster(3)
    cluster.isolated = {1}
    for tick in range(21):
        if tick % 5 == 0:
            cluster.step(1, "transfer_leadership", 2)
        cluster.step(1, "tick")
        cluster.deliver()
    assert not cluster.nodes[1].is_leader


def test_acknowledgements_of_an_older_term_do_not_count():
    cluster = led_cluster(3)
    for leader in (2, 1):
        cluster.step(cluster.nodes[1].leader_id, "transfer_leadership", leader)
        cluster.deliver()
    cluster.isolated = {2, 3}
    cluster.propose(1, "a")
    last = cluster.nodes[1].last_index
    for term, commit in ((1, last - 1), (3, last)):
        cluster.step(1, "step", AppendResponse(2, 1, term, last))
        assert cluster.nodes[1].commit == commit


def test_a_node_whose_removal_is_not_committed_can_be_elected():
    """No other node can be elected, because the removed node has the longest log."""
    cluster = led_cluster(2)
    cluster.step(1, "propose_config", [Change(ChangeKind.REMOVE, 1)])
    cluster.crash(1)
    cluster.start(1)
    cluster.run(60)
    assert any(node.is_leader for node in cluster.nodes.values())


def test_node_with_an_older_copy_of_its_disk_raises_entries_lost():
    cluster = led_cluster(3)
    cluster.commit(1, "a")
    old_disk = deepcopy(cluster.disks[2])
    cluster.commit(1, "b")
    cluster.crash(2)
    cluster.disks[2] = old_disk
    cluster.start(2)
    with pytest.raises(EntriesLost) as raised:
        cluster.run(3, 1)
    assert (raised.value.acknowledged, raised.value.last) == (3, 2)


@pytest.mark.parametrize("has_term", [False, True])
def test_older_copy_of_a_disk_with_a_longer_log_commits_none_of_it(has_term):
    """The copy comes from a former leader, whose last entries were overwritten after the copy was made."""
    cluster = led_cluster(3)
    cluster.isolated = {1}
    cluster.propose(1, *"abcde")
    cluster.crash(1)
    old_disk = deepcopy(cluster.disks[1])
    cluster.run(60)
    leader = next(node for node in cluster.nodes.values() if node.is_leader)
    cluster.isolated = set()
    cluster.start(1)
    cluster.run(5)
    assert cluster.nodes[1].commit == leader.commit == 2
    cluster.crash(1)
    if has_term:
        old_disk.hard_state = HardState(leader.term, NOBODY, old_disk.hard_state.commit)
    cluster.disks[1] = old_disk
    cluster.start(1)
    with contextlib.nullcontext() if has_term else pytest.raises(EntriesLost):
        cluster.run(5)
    assert cluster.nodes[1].commit < 2


def test_entries_that_are_only_on_the_disk_are_read_for_a_follower():
    cluster = led_cluster(log_bytes=0)
    cluster.isolated = {3}
    cluster.commit(1, *"abcde")
    assert cluster.nodes[1].log.stored == cluster.nodes[1].last_index == 6
    cluster.isolated = set()
    cluster.take_lines()
    cluster.run(2, 1)
    assert [line for line in cluster.take_lines() if " reads " in line] == [
        "n1 reads 2 to 6 for n3",
        "n1 reads 4 to 6 for n3",
        "n1 reads 6 to 6 for n3",
    ]
    assert [entry.data for entry in cluster.applied[3]] == [b"", *(data.encode() for data in "abcde")]


def test_a_follower_gets_a_snapshot_if_the_disk_does_not_have_the_entries():
    cluster = led_cluster(log_bytes=0)
    cluster.isolated = {3}
    cluster.commit(1, "a")
    cluster.disks[1].entries.clear()
    cluster.isolated = set()
    cluster.run(2, 1)
    assert "n3 installs the snapshot at 2@1" in cluster.take_lines()
    assert cluster.nodes[3].last_index == 2


def test_a_follower_gets_a_snapshot_if_all_that_was_sent_is_lost_and_compacted():
    """The in-flight window is full, so the leader sends no further appends until it gets an acknowledgement."""
    cluster = led_cluster()
    leader = cluster.nodes[1]
    leader.config = replace(leader.config, max_inflight_appends=1)
    cluster.isolated = {3}
    cluster.commit(1, *"abc")
    cluster.compact(1, 4)
    cluster.isolated = set()
    cluster.run(2, 1)
    assert cluster.nodes[3].last_index == 4


def test_a_learner_forgets_a_silent_leader():
    """Otherwise the learner would keep rejecting vote requests."""
    cluster = led_cluster(1)
    cluster.step(1, "propose_config", [Change(ChangeKind.ADD_LEARNER, 2)])
    cluster.start(2)
    cluster.deliver()
    assert cluster.nodes[2].leader_id == 1
    for _ in range(20):
        cluster.step(2, "tick")
    assert cluster.nodes[2].leader_id == NOBODY


def test_a_promoted_learner_has_an_election_timeout_to_answer():
    """The leader checks its quorum at fixed intervals, so a check can come right after the promotion."""
    cluster = ScriptedCluster(1)
    leader = cluster.nodes[1]
    cluster.elect(1)
    cluster.step(1, "propose_config", [Change(ChangeKind.ADD_LEARNER, 2)])
    cluster.start(2)
    cluster.deliver(rounds=4)
    progress = leader.progress[2]
    while progress.recent_active:  # until the learner has been silent for a whole interval
        cluster.step(1, "tick")
    for _ in range(leader.config.election_ticks - 1):
        cluster.step(1, "tick")
    cluster.network.clear()
    cluster.step(1, "propose_config", [Change(ChangeKind.ADD_VOTER, 2)])
    cluster.step(1, "tick")  # triggers the next quorum check
    assert leader.conf.voters == (1, 2)
    for _ in range(leader.config.election_ticks):
        cluster.step(1, "tick")
    assert leader.conf.voters == (1,)


def test_a_new_leader_does_not_revert_a_voter_that_its_predecessor_added():
    """The leader has committed nothing in its term, so the addition may be committed without its knowledge."""
    cluster = led_cluster(3)
    cluster.start(4)
    cluster.step(1, "propose_config", [Change(ChangeKind.ADD_VOTER, 4)])
    cluster.deliver(rounds=1)  # All nodes have the entry, but only n1 could find out that it is committed.
    cluster.crash(1)
    cluster.step(2, "step", TimeoutNow(1, 2, cluster.nodes[2].term))
    cluster.deliver(rounds=2)
    leader = cluster.nodes[2]
    assert leader.is_leader and leader.log.conf_index > leader.commit
    cluster.isolated = {4}  # n2 and n3 are a quorum only of the previous voters.
    cluster.run(20, 2)
    assert leader.conf.voters == (1, 2, 3, 4)
    assert not leader.is_leader
