"""A linearizable read never uses the result of a round that began before the read. A round is one request for a read
index, which all waiting reads share.
"""

from kvstore.member.replication.reads import ReadRounds


def test_a_read_during_a_round_waits_for_the_next():
    rounds = ReadRounds(7.0, 0.5, 100)
    rounds.add("a", 0.0)
    assert rounds.start(0.0) == 101
    rounds.add("b", 0.0)
    rounds.answered(101, 5)
    assert rounds.ready(4) == []
    assert rounds.ready(5) == ["a"]
    assert rounds.start(0.0) == 102
    rounds.answered(102, 5)
    assert rounds.ready(5) == ["b"]


def test_lost_round_is_repeated_and_a_read_times_out_once():
    rounds = ReadRounds(1.0, 0.5, 0)
    rounds.add("a", 0.0)
    rounds.start(0.0)
    assert rounds.overdue(0.4) == []
    assert not rounds.awaiting_round
    assert rounds.overdue(0.5) == []
    assert not rounds.failed(1)
    assert rounds.start(0.5) == 2
    rounds.answered(1, 3)
    assert rounds.ready(9) == [], "an answer to the first round comes too late"
    assert rounds.failed(2)
    assert rounds.start(0.6) == 3
    assert rounds.overdue(1.0) == ["a"]
    assert rounds.overdue(1.0) == []
    rounds.answered(3, 1)
    assert rounds.ready(9) == []
