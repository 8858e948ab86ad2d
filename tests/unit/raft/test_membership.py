"""raft/membership.py: quorums (checked against their definition), configuration changes, and their encoding."""

from itertools import combinations, pairwise, product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raft import Change, ChangeKind, ConfState, InvalidChange, membership
from raft.leader import committed_index
from raft.membership import has_quorum, vote_result

VOTERS = st.sets(st.integers(1, 7), min_size=1, max_size=7)


@given(VOTERS, st.dictionaries(st.integers(1, 7), st.integers(0, 20)))
def test_committed_index_is_the_highest_that_a_majority_has(voters, match):
    conf = ConfState(tuple(sorted(voters)))
    index = committed_index(conf, lambda node: match.get(node, 0))
    voter_counts = [sum(1 for v in voters if match.get(v, 0) >= i) for i in (index, index + 1)]
    assert voter_counts[0] * 2 > len(voters)
    assert voter_counts[1] * 2 <= len(voters)


@given(VOTERS, VOTERS, st.dictionaries(st.integers(1, 7), st.integers(0, 20)))
def test_joint_configuration_needs_both_majorities(a, b, match):
    def match_of(node):
        return match.get(node, 0)

    joint = ConfState(tuple(sorted(a)), tuple(sorted(b)))
    halves = [committed_index(ConfState(tuple(sorted(half))), match_of) for half in (a, b)]
    assert committed_index(joint, match_of) == min(halves)


def test_vote_result():
    conf = ConfState((1, 2, 3))
    for votes in product((True, False, None), repeat=3):
        given_votes = {n: v for n, v in zip(conf.voters, votes) if v is not None}
        majority = next((vote for vote in (True, False) if votes.count(vote) >= 2), None)
        assert vote_result(conf, given_votes) is majority


ADD, LEARN, REMOVE = ChangeKind.ADD_VOTER, ChangeKind.ADD_LEARNER, ChangeKind.REMOVE
THREE = ConfState((1, 2, 3), learners=(7,))

changes = st.lists(
    st.builds(Change, st.sampled_from(ChangeKind), st.integers(1, 6)),
    min_size=1,
    max_size=4,
    unique_by=lambda c: c.node,
)


@pytest.mark.parametrize(
    ("requested", "expected"),
    [
        ([Change(ADD, 4)], ConfState((1, 2, 3, 4), learners=(7,))),
        ([Change(ADD, 7)], ConfState((1, 2, 3, 7))),
        ([Change(REMOVE, 3)], ConfState((1, 2), learners=(7,))),
        ([Change(LEARN, 3)], ConfState((1, 2), learners=(3, 7))),
        ([Change(LEARN, 8), Change(REMOVE, 7)], ConfState((1, 2, 3), learners=(8,))),
        ([Change(REMOVE, 9)], THREE),
        (
            [Change(ADD, 4), Change(LEARN, 1)],
            ConfState((2, 3, 4), (1, 2, 3), learners=(7,), learners_next=(1,), auto_leave=True),
        ),
    ],
)
def test_allowed_changes(requested, expected):
    assert membership.apply_changes(THREE, requested) == expected


def test_leaving_a_joint_configuration():
    joint = membership.apply_changes(THREE, [Change(ADD, 4), Change(LEARN, 1)])
    assert membership.leave_joint(joint) == ConfState((2, 3, 4), learners=(1, 7))
    with pytest.raises(InvalidChange, match="has to be left first"):
        membership.apply_changes(joint, [Change(ADD, 5)])


@pytest.mark.parametrize(
    "requested",
    [[], [Change(ADD, 4), Change(REMOVE, 4)], [Change(ADD, 0)], [Change(REMOVE, node) for node in (1, 2, 3)]],
)
def test_refused_changes(requested):
    with pytest.raises(InvalidChange):
        membership.apply_changes(THREE, requested)


@given(st.sets(st.integers(1, 6), min_size=1, max_size=5), changes)
def test_majorities_of_consecutive_configurations_overlap(voters, requested):
    old = ConfState(tuple(sorted(voters)))
    try:
        new = membership.apply_changes(old, requested)
    except InvalidChange:
        return
    sequence = [old, new, membership.leave_joint(new)] if new.voters_outgoing else [old, new]
    for before, after in pairwise(sequence):
        assert membership.overlap(before, after)
        nodes = sorted({*membership.members_of(before), *membership.members_of(after)})
        for size in range(len(nodes) + 1):
            for side in map(set, combinations(nodes, size)):
                others = set(nodes) - side
                assert not (has_quorum(before, side) and has_quorum(after, others)), (before, after, side)


def test_overlap_is_false_for_disjoint_majorities():
    assert not membership.overlap(ConfState((1, 2, 3)), ConfState((1, 4, 5)))
    assert not membership.overlap(ConfState((1, 2, 3), (3, 4, 5)), ConfState((3, 4, 5)))
    assert not membership.overlap(ConfState((1, 2, 3)), ConfState((4, 5), (1, 2)))


@given(st.sets(st.integers(1, (1 << 64) - 1), min_size=1, max_size=9), st.binary(max_size=30), st.booleans())
def test_encoding_round_trip(voters, context, auto):
    conf = ConfState(tuple(sorted(voters)), (1, 2), (3,), (), auto)
    assert membership.decode(membership.encode(conf, context)) == (conf, context)


@given(st.binary(max_size=60))
def test_arbitrary_bytes_are_decoded_or_refused(data):
    try:
        conf, context = membership.decode(data)
    except membership.MalformedConfig:
        return
    assert membership.encode(conf, context)[1:] == data[1:]


def test_malformed_configurations_are_refused():
    encoded = membership.encode(THREE)
    for data in (
        b"",
        encoded[:-1],
        encoded.replace(b"\0\x02", b"\0\x09", 1),
        membership.encode(ConfState((2, 1))),
    ):
        with pytest.raises(membership.MalformedConfig):
            membership.decode(data)
