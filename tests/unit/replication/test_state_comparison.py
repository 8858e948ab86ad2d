"""Tests the leader's side of a comparison of the members' checksums. A database that was copied from another member
is unconfirmed until such a comparison succeeds.
"""

from types import SimpleNamespace

import pytest

from kvstore.member.commands import Kind
from kvstore.member.peers.messages import PeerMessage
from kvstore.member.replication.state_comparison import EVERY_S, StateComparison
from kvstore.pb.internal_pb2 import AuthorizedCommand
from raft.types import ConfState

VOTERS, INDEX = (1, 2, 3), 8


def compare(sums, *, copies=(), caught_up=VOTERS):
    """Runs a comparison on the leader, member 1, in which member N reports the Nth of `sums`. The members after VOTERS
    are learners. Returns the members whose copy is confirmed, those that must replace their database, and whether an
    alarm is proposed."""
    learners = tuple(range(len(VOTERS) + 1, len(sums) + 1))
    result, clock = SimpleNamespace(confirmed=[], replaced=[], has_alarm=False), [0.0]

    def enqueue(kind, payload, done):
        result.has_alarm |= (
            kind == Kind.AUTHORIZED and AuthorizedCommand.FromString(payload).kind == Kind.ALARM
        )

    def notify(member_id, kind, payload):
        if kind == PeerMessage.CONFIRMED:
            result.confirmed.append(member_id)
        elif kind == PeerMessage.DIFFERENT:
            result.replaced.append(member_id)

    machine = SimpleNamespace(
        applied_index=INDEX - 1,
        alarms=[],
        database=SimpleNamespace(is_unconfirmed_copy=1 in copies),
        flushes=SimpleNamespace(compare_at=lambda index: None, on_compared=[]),
    )
    driver = SimpleNamespace(
        node=SimpleNamespace(
            conf=ConfState(VOTERS, learners=learners), log=SimpleNamespace(last_index=INDEX - 1)
        ),
        machine=machine,
        member_id=1,
        leader_id=1,
        is_leader=True,
        enqueue=enqueue,
        caught_up=lambda index: set(caught_up),
    )
    comparison = StateComparison(
        driver,
        machine,
        SimpleNamespace(notify=notify),
        now=lambda: clock[0],
        on_different=lambda voters: result.replaced.append(1),
        on_confirmed=lambda index: result.confirmed.append(1),
    )
    clock[0] = EVERY_S
    comparison.tick()
    machine.flushes.on_compared[0](INDEX, sums[0])
    for follower in VOTERS[1:] + learners:
        kind = PeerMessage.COPY_STATE if follower in copies else PeerMessage.STATE
        comparison.handlers()[kind](follower, INDEX.to_bytes(8, "big") + sums[follower - 1])
    return result


@pytest.mark.parametrize(("own_sums", "expected"), [(b"same", [1]), (b"different", [])])
def test_a_leader_confirms_its_own_copy_only_if_the_other_voters_agree(own_sums, expected):
    assert compare([own_sums, b"same", b"same"], copies=[1]).confirmed == expected


@pytest.mark.parametrize("copy", [1, 2])
def test_an_unconfirmed_copy_does_not_outvote_an_independent_member(copy):
    """The copy agrees with its source whether or not the source is right."""
    result = compare([b"same", b"same", b"different"], copies=[copy])
    assert (result.confirmed, result.replaced, result.has_alarm) == ([], [], True)


@pytest.mark.parametrize(("caught_up", "expected"), [(VOTERS, [3]), ((1, 3), [])])
def test_a_member_that_differs_restarts_only_if_the_cluster_can_spare_it(caught_up, expected):
    result = compare([b"same", b"same", b"different"], caught_up=caught_up)
    assert (result.replaced, result.has_alarm) == (expected, False)


@pytest.mark.parametrize(
    ("copies", "learner_sums", "expected"),
    [
        ([1], b"different", ([1], [4], False)),
        ([1, 2], b"same", ([1, 2], [], False)),
        ([1, 2], b"different", ([], [], True)),
        ([1, 2, 4], b"different", ([], [], True)),
    ],
)
def test_only_a_quorum_of_witnesses_outvotes_a_learner(copies, learner_sums, expected):
    """If one voter's data has been copied to the others, the learner may have the last correct database."""
    result = compare([b"same", b"same", b"same", learner_sums], copies=copies)
    assert (result.confirmed, result.replaced, result.has_alarm) == expected
