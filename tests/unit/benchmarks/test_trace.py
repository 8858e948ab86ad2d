"""The stages of each put, combined from the traces of all members."""

import pytest

from benchmarks.reports import trace
from benchmarks.reports.trace import combine, durations_us, read

LEADER = """member a1
append 5 6 110
send 5 6 120
ack b2 4 90
ack c3 6 180
ack b2 6 200
sync 5 6 190
commit 5 6 210
put 5 40 100 105 220 230
put 6 41 101 106 225 230
put 0 0 1 2 3 4
"""
FAST = "member c3\nreceive 5 6 130\nsync 5 6 160\nreply 6 170\nwatch 40 240\n"
SLOW = "member b2\nreceive 5 6 135\nsync 5 6 175\nreply 4 80\nreply 6 195\nwatch 40 235\n"


def members(*texts):
    return [read(text.splitlines(keepends=True)) for text in texts]


def test_stages_are_those_of_the_first_follower_to_acknowledge():
    first, second = combine(members(LEADER, SLOW, FAST))
    assert [first[stage] for stage in trace.STAGES] == [100, 105, 110, 120, 130, 160, 170, 180, 210, 220, 230]
    assert (first["synced"], first["watched"]) == (190, 235)
    assert second["in"] == 101
    assert "watched" not in second
    assert durations_us([first, second], "acked", "committed") == [0.03, 0.03]
    assert durations_us([first, second], "applied", "watched") == [0.015]


def test_hops_add_up_to_the_total():
    (put, _) = combine(members(LEADER, FAST))
    assert sum(durations_us([put], *hop)[0] for hop in trace.HOPS) == pytest.approx(
        durations_us([put], *trace.TOTAL)[0]
    )


def test_only_puts_within_the_given_period():
    assert [put["in"] for put in combine(members(LEADER, FAST), since=101, until=150)] == [101]


def test_puts_with_missing_stages_are_left_out():
    assert combine(members(LEADER)) == []
    assert combine(members(FAST, SLOW)) == []
