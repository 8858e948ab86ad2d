"""The strict reconfiguration check, and automatic promotion. Driver and network are fakes."""

from dataclasses import dataclass, field

import pytest

from kvstore import errors
from kvstore.member.replication.member_changes import MemberChanges, new_member_id
from kvstore.pb.etcdserverpb_pb2 import Member
from kvstore.pb.internal_pb2 import ConfigContext, MemberChange, MemberChanged, MemberRecord
from raft import Change, ChangeKind, ConfState


@dataclass
class Node:
    conf: ConfState
    commit: int = 1000
    match: dict[int, int] = field(default_factory=dict)


class LeaderHarness:
    """Member 1 as the leader of `conf`. The harness also acts as the driver, the state and the network.
    All members have started, are connected and have caught up, unless a test changes that."""

    def __init__(self, conf, *, strict=True):
        self.node = Node(conf)
        self.is_leader, self.leader_id, self.member_id = True, 1, 1
        member_ids = (*conf.voters, *conf.voters_outgoing, *conf.learners)
        self.members = {
            member_id: MemberRecord(
                member=Member(ID=member_id, name=f"n{member_id}", peerURLs=[f"http://h:{member_id}"])
            )
            for member_id in member_ids
        }
        self.removed = set()
        self.cluster = self
        self.down = set()
        self.proposed = []
        self.peer_requests = []
        self.timers = []
        self.proposal_errors = []  # errors with which the next proposals fail
        self.time = 0.0
        self.changes = MemberChanges(
            self,
            self,
            self,
            strict=strict,
            learners_max=1,
            token="t",
            now=lambda: self.time,
            wall_s=lambda: 1_700_000_000.0,
            call_later=lambda delay, call: self.timers.append(call),
            timeout_s=7.0,
            round_s=1.0,
        )

    def change_members(self, changes, context, done):
        if self.proposal_errors:
            done(self.proposal_errors.pop())
            return
        self.proposed.append((list(changes), list(ConfigContext.FromString(context).added)))
        done((0, b""))

    def connected(self, node_id):
        return node_id not in self.down

    def caught_up(self, index):
        node = self.node
        return {
            each for each in self.members.keys() - self.down if node.match.get(each, node.commit) >= index
        }

    def request(self, to_id, kind, payload, timeout_s, done):
        self.peer_requests.append((to_id, payload, done))

    def mark_unstarted(self, *nodes):
        for node in nodes:
            self.members[node].member.name = ""

    def ask(self, **fields):
        results = []
        self.changes.request(MemberChange(**fields), lambda *result: results.append(result))
        while self.timers:
            self.time += 0.05
            self.timers.pop()()
        (result,) = results
        return result


ONE, THREE = ConfState((1,)), ConfState((1, 2, 3))
NEW = ["http://new:1"]


def test_new_members_join_as_learners():
    for learner in (False, True):
        harness = LeaderHarness(THREE)
        member_id, problem = harness.ask(action=MemberChange.ADD, peerURLs=NEW, learner=learner)
        assert problem is None
        assert member_id == new_member_id(NEW, "t", 1_700_000_000)
        (((change,), (record,)),) = harness.proposed
        assert change == Change(ChangeKind.ADD_LEARNER, member_id)
        assert (record.member.ID, list(record.member.peerURLs), record.member.name) == (member_id, NEW, "")
        assert (record.promote, record.voter) == (not learner, not learner)


def test_a_member_can_be_replaced_twice_in_a_second():
    harness = LeaderHarness(THREE)
    for _ in range(3):
        member_id, problem = harness.ask(action=MemberChange.ADD, peerURLs=NEW)
        assert problem is None
        assert member_id not in harness.removed
        harness.removed.add(member_id)


@pytest.mark.parametrize(
    ("conf", "fields", "refusal"),
    [
        (THREE, {"peerURLs": ["http://h:2"]}, errors.PeerUrlExists),
        (ConfState((1,), learners=(9,)), {"peerURLs": NEW, "learner": True}, errors.TooManyLearners),
        (THREE, {"peerURLs": NEW, "replaces": 8, "learner": True}, errors.MemberNotFound),
    ],
)
def test_refused_additions(conf, fields, refusal):
    harness = LeaderHarness(conf)
    _, problem = harness.ask(action=MemberChange.ADD, **fields)
    assert isinstance(problem, refusal)
    assert harness.proposed == []


def test_read_only_members_are_not_limited_and_never_promoted():
    harness = LeaderHarness(ConfState((1,), learners=(8, 9)))
    harness.members[8].read_only = harness.members[9].read_only = True
    fields = {"action": MemberChange.ADD, "learner": True}
    assert harness.ask(**fields, peerURLs=NEW, read_only=True)[1] is None
    (((_,), (record,)),) = harness.proposed
    assert (record.read_only, record.promote, record.voter) == (True, False, False)
    # Read-only members do not count towards --max-learners=1.
    assert harness.ask(**fields, peerURLs=["http://l:1"])[1] is None
    assert isinstance(harness.ask(action=MemberChange.PROMOTE, ID=8)[1], errors.MemberReadOnly)
    harness.time = 100.0
    harness.changes.tick()
    assert len(harness.proposed) == 2


@pytest.mark.parametrize("strict", [True, False])
def test_members_that_are_down_do_not_prevent_additions(strict):
    """The new member has no vote yet."""
    harness = LeaderHarness(ConfState((1, 2, 3), learners=(8, 9)), strict=strict)
    for member_id in (8, 9):  # future voters do not count towards --max-learners
        harness.members[member_id].voter = True
    harness.down = {3, 8}
    harness.mark_unstarted(3, 8, 9)
    assert harness.ask(action=MemberChange.ADD, peerURLs=NEW)[1] is None
    assert harness.ask(action=MemberChange.ADD, peerURLs=["http://l:1"], learner=True)[1] is None


@pytest.mark.parametrize(
    ("conf", "down", "unstarted", "who", "strict", "refusal"),
    [
        (THREE, (), (), 3, True, None),
        (THREE, (3,), (), 3, True, None),  # removing a member that is down is safe
        (THREE, (3,), (), 3, False, None),
        (THREE, (3,), (), 2, True, errors.Unhealthy),
        (THREE, (3,), (), 2, False, errors.Unhealthy),
        (THREE, (3,), (), 1, False, errors.Unhealthy),  # the leader itself
        (THREE, (), (3,), 2, True, errors.NotEnoughStarted),
        (THREE, (), (), 9, True, errors.MemberNotFound),
        (ONE, (), (), 1, True, errors.NotEnoughStarted),
        (ConfState((1, 2)), (), (), 2, True, None),
        (ConfState((1, 2), learners=(7,)), (2,), (), 7, True, None),
    ],
)
def test_removals(conf, down, unstarted, who, strict, refusal):
    harness = LeaderHarness(conf, strict=strict)
    harness.down = set(down)
    harness.mark_unstarted(*unstarted)
    _, problem = harness.ask(action=MemberChange.REMOVE, ID=who)
    assert type(problem) is (refusal or type(None))
    assert [changes for changes, _ in harness.proposed] == (
        [] if refusal else [[Change(ChangeKind.REMOVE, who)]]
    )


@pytest.mark.parametrize(("match_later", "refusal"), [(999, errors.Unhealthy), (1000, type(None))])
def test_a_removal_waits_for_what_was_committed_when_it_arrived(match_later, refusal):
    """One missing entry is too many, because it may be large. Later writes do not count, because a follower is always
    slightly behind while clients write."""
    harness, results = LeaderHarness(THREE), []
    harness.node.match = {3: 999}
    harness.changes.request(
        MemberChange(action=MemberChange.REMOVE, ID=2), lambda *result: results.append(result)
    )
    assert not harness.proposed
    harness.node.commit, harness.node.match = 2000, {3: match_later}
    while harness.timers:
        harness.time += 0.05
        harness.timers.pop()()
    assert [type(problem) for _, problem in results] == [refusal]
    assert harness.time <= 1.0


def test_a_removal_is_rejected_well_before_the_deadline_of_its_call():
    harness, results = LeaderHarness(THREE), []
    harness.down = {3}
    change = MemberChange(action=MemberChange.REMOVE, ID=2)
    harness.changes.request(change, lambda *result: results.append(result), 0.6)
    while harness.timers:
        harness.time += 0.05
        harness.timers.pop()()
    assert isinstance(results[0][1], errors.Unhealthy) and harness.time <= 0.3


def test_refused_promotions():
    harness = LeaderHarness(ConfState((1, 2, 3), learners=(7,)))
    assert isinstance(harness.ask(action=MemberChange.PROMOTE, ID=8)[1], errors.MemberNotFound)
    assert isinstance(harness.ask(action=MemberChange.PROMOTE, ID=2)[1], errors.MemberNotLearner)
    harness.members[7].voter = True
    harness.mark_unstarted(7)  # It is listed as a voter until it starts.
    assert isinstance(harness.ask(action=MemberChange.PROMOTE, ID=7)[1], errors.MemberNotLearner)
    harness.members[7].member.name = "n7"
    harness.node.match = {7: 899}
    assert isinstance(harness.ask(action=MemberChange.PROMOTE, ID=7)[1], errors.LearnerNotReady)
    harness.node.match = {7: 900}
    harness.down = {7}
    assert isinstance(harness.ask(action=MemberChange.PROMOTE, ID=7)[1], errors.LearnerNotReady)
    harness.down = set()
    assert harness.ask(action=MemberChange.PROMOTE, ID=7) == (7, None)
    assert harness.proposed == [([Change(ChangeKind.ADD_VOTER, 7)], [])]


def test_automatic_promotion():
    harness = LeaderHarness(ConfState((1, 2, 3), learners=(6, 7)))
    harness.members[7].promote, harness.members[7].replaces = True, 3
    harness.node.match = {6: 1000, 7: 999}
    harness.changes.tick()
    assert harness.proposed == []  # close enough for a manual promotion, but not for an automatic one
    harness.node.commit, harness.node.match[7] = 2000, 1000
    harness.changes.tick()
    assert harness.proposed == []  # learners are checked at most every 0.1 s
    harness.time = 0.5
    harness.changes.tick()
    assert harness.proposed == [([Change(ChangeKind.ADD_VOTER, 7), Change(ChangeKind.REMOVE, 3)], [])]


def test_a_voter_is_not_replaced_while_the_others_are_behind():
    harness = LeaderHarness(ConfState((1, 2, 3, 4), learners=(7,)))
    harness.members[7].promote, harness.members[7].replaces = True, 2
    harness.node.match = {3: 999, 4: 999}
    harness.changes.tick()
    assert harness.proposed == []
    harness.time, harness.node.match = 0.5, {3: 999}
    harness.changes.tick()
    assert len(harness.proposed) == 1


def test_automatic_promotion_waits_while_a_member_is_down():
    """With one of three members down, the other two are a quorum. With one of four down, all three others would be
    needed."""
    harness = LeaderHarness(ConfState((1, 2, 3), learners=(7,)))
    harness.members[7].promote = True
    harness.node.match[7] = 1000
    harness.down = {3}
    harness.changes.tick()
    assert harness.proposed == []
    harness.node.conf = ConfState((1, 2), learners=(7,))  # the one that was down is removed
    harness.time = 1.0
    harness.changes.tick()
    assert harness.proposed == [([Change(ChangeKind.ADD_VOTER, 7)], [])]


def test_change_is_retried_while_another_one_is_under_way():
    """The other change may be an automatic promotion, which the caller does not know of."""
    harness = LeaderHarness(THREE)
    harness.proposal_errors = [errors.ChangeUnderWay(), errors.ChangeUnderWay()]
    results = []
    replies = []
    change = MemberChange(action=MemberChange.REMOVE, ID=3)
    harness.changes.request(change, lambda *result: results.append(result))
    harness.changes.serve(change.SerializeToString(), replies.append)
    assert (results, replies) == ([], [])
    while harness.timers:
        harness.timers.pop()()
    assert results == [(3, None)]
    assert MemberChanged.FromString(replies[0]) == MemberChanged(ID=3)


@pytest.mark.parametrize("where", ["leader", "forwarded", "no leader"])
def test_no_change_is_proposed_after_the_deadline_of_its_call(where):
    harness = LeaderHarness(THREE)
    harness.proposal_errors = [errors.ChangeUnderWay()]
    change, replies = MemberChange(action=MemberChange.REMOVE, ID=3), list[bytes]()
    if where == "forwarded":
        harness.is_leader, harness.leader_id = False, 2
        harness.changes.request(change, lambda *result: None, 0.2)
        (_, payload, _) = harness.peer_requests.pop()
        harness.is_leader = True  # the same harness now plays the leader
        harness.changes.serve(payload, replies.append)
    else:
        harness.is_leader, harness.leader_id = where == "leader", int(where == "leader")
        harness.changes.request(change, lambda *result: None, 0.2)
    harness.time, harness.is_leader = 0.3, True
    while harness.timers:
        harness.timers.pop()()
    assert harness.proposed == []


def test_follower_forwards_changes_and_retries_only_those_that_had_no_effect():
    harness = LeaderHarness(THREE)
    harness.is_leader, harness.leader_id = False, 2
    results = []

    def ask():
        results.clear()
        harness.changes.request(
            MemberChange(action=MemberChange.REMOVE, ID=3), lambda *result: results.append(result)
        )
        return harness.peer_requests.pop()

    to_id, payload, done = ask()
    assert (to_id, MemberChange.FromString(payload).ID) == (2, 3)
    done(MemberChanged(ID=3).SerializeToString(), None)
    assert results == [(3, None)]
    _, _, done = ask()
    done(MemberChanged(error="Unhealthy").SerializeToString(), None)
    assert isinstance(results[0][1], errors.Unhealthy)
    _, _, done = ask()
    done(None, RuntimeError("gone"))
    assert isinstance(results[0][1], errors.OutcomeUnknown)
    _, _, done = ask()
    done(MemberChanged(error="NotLeader").SerializeToString(), None)
    assert results == [] and len(harness.timers) == 1  # the request had no effect, so it is retried
    harness.timers.pop()()
    assert len(harness.peer_requests) == 1
    replies = []
    harness.changes.serve(payload, replies.append)
    assert MemberChanged.FromString(replies[0]).error == "NotLeader"
