"""Tests the leader's side of a comparison of the members' checksums. A database that was copied from another member
is unconfirmed until such a comparison succeeds.
"""

from types import SimpleNamespace

import pytest

from kvstore.member.peers.messages import PeerMessage
from kvstore.member.replication.state_comparison import EVERY_S, StateComparison
from raft.types import ConfState

LEADER, FOLLOWERS, INDEX = 1, (2, 3), 8


@pytest.mark.parametrize(("own_sums", "expected"), [(b"same", [INDEX]), (b"different", [])])
def test_a_leader_confirms_its_own_copy_only_if_the_other_voters_agree(own_sums, expected):
    confirmed, clock = [], [0.0]
    node = SimpleNamespace(conf=ConfState((LEADER, *FOLLOWERS)), log=SimpleNamespace(last_index=INDEX - 1))
    driver = SimpleNamespace(
        node=node, member_id=LEADER, leader_id=LEADER, is_leader=True, enqueue=lambda *command: None
    )
    machine = SimpleNamespace(
        applied_index=INDEX - 1,
        database=SimpleNamespace(is_unconfirmed_copy=True),
        flushes=SimpleNamespace(compare_at=lambda index: None, on_compared=[]),
    )
    peers = SimpleNamespace(notify=lambda *message: True, connected=lambda member_id: False)
    comparison = StateComparison(
        driver,
        machine,
        peers,
        now=lambda: clock[0],
        on_different=lambda voters: None,
        on_confirmed=confirmed.append,
    )
    clock[0] = EVERY_S
    comparison.tick()
    machine.flushes.on_compared[0](INDEX, own_sums)
    for follower in FOLLOWERS:
        comparison.handlers()[PeerMessage.STATE](follower, INDEX.to_bytes(8, "big") + b"same")
    assert confirmed == expected
