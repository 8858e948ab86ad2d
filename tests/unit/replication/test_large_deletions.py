"""A large deletion is proposed when the members have prepared it (collected its keys), or when the wait for them
times out.
"""

import heapq
from functools import partial
from itertools import count
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kvstore.member.replication.large_deletions import Deletion, LargeDeletions
from kvstore.member.state.apply.deletions import KEPT_S, Selection
from raft import ConfState

SELECTIONS = [Selection(b"a", b"b"), Selection(b"c"), Selection(lease=-7)]


class Members:
    """Three members. `takes_s` has the seconds that each one needs to prepare a deletion."""

    def __init__(self, *takes_s):
        self.now, self._timers, self._numbers = 0.0, [], count()
        self.prepared = {member: [] for member in (1, 2, 3)}
        self._members = {member: self._member(member, seconds) for member, seconds in enumerate(takes_s, 1)}
        self.first = self._members[1]

    def _member(self, member, takes_s):
        def is_ready(selection):
            return self.now >= self.prepared[member][-1][1] + takes_s

        deletions = SimpleNamespace(
            prepare=lambda *arguments: self.prepared[member].append(arguments), is_ready=is_ready
        )
        driver = SimpleNamespace(
            member_id=member,
            node=SimpleNamespace(conf=ConfState(voters=(1, 2), learners=(3,))),
            machine=SimpleNamespace(deletions=deletions),
            wake=lambda: None,
        )
        return LargeDeletions(driver, self, now=lambda: self.now, call_later=self._call_later)

    def request(self, to_id, kind, payload, timeout_s, done):
        self._members[to_id].serve(payload, lambda response: done(response, None))

    def _call_later(self, delay_s, call):
        heapq.heappush(self._timers, (self.now + delay_s, next(self._numbers), call))

    def run(self):
        while self._timers:
            self.now, _, call = heapq.heappop(self._timers)
            call()


@pytest.mark.parametrize(
    ("takes_s", "proposed_at"),
    [((1, 0.5, 0.5), 1), ((1, 0.5, 1.5), 1.5), ((1, 60, 0.5), 2.05), ((60, 1, 1), KEPT_S)],
)
def test_the_wait_for_a_slow_member_is_limited(takes_s, proposed_at):
    members, proposed = Members(*takes_s), []
    members.first.run(Deletion(SELECTIONS, lambda done: proposed.append(members.now), None))
    members.run()
    assert proposed == [pytest.approx(proposed_at, abs=0.01)]
    assert [[selection for selection, _ in calls] for calls in members.prepared.values()] == [SELECTIONS] * 3


def test_a_deletion_starts_when_the_previous_one_has_its_outcome():
    members, outcomes = Members(1, 1, 1), []

    def propose(done):
        members._call_later(10, lambda: done(round(members.now)))

    for selection in SELECTIONS:
        members.first.run(Deletion([selection], propose, outcomes.append))
    members.run()
    assert outcomes == [11, 22, 33]


@pytest.mark.parametrize("given_up_at", [0.5, 1.5], ids=["in the queue", "during its preparation"])
def test_an_abandoned_deletion_is_not_proposed_and_blocks_no_other(given_up_at):
    members, proposed = Members(1, 1, 1), []
    callbacks = [Mock(is_abandoned=False) for _ in SELECTIONS]

    def propose(selection, done):
        proposed.append(selection)
        done((1, b""))

    for selection, callback in zip(SELECTIONS, callbacks):
        members.first.run(Deletion([selection], partial(propose, selection), callback))
    members._call_later(given_up_at, lambda: setattr(callbacks[1], "is_abandoned", True))
    members.run()
    assert proposed == [SELECTIONS[0], SELECTIONS[2]]
