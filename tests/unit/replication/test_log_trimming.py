"""The log keeps a tail, all entries that are not durable in LMDB, and the entries that followers need. These tests
also cover which member sends a snapshot to a follower.

A mark is an index at which the log can be trimmed, and a cut removes the entries up to a mark. A notice tells the
other members which entries the followers need.
"""

import pytest

from kvstore.member.replication import log_trimming
from kvstore.member.replication.log_trimming import (
    INSTALL_S,
    MARK_BYTES,
    NOTICE_VALID_S,
    STANDSTILL_S,
    FollowerNeeds,
    LogRetention,
)

LARGE_ENTRIES = {"commands": 10, "size": MARK_BYTES, "mark_commands": 1_000, "tail_bytes_max": 3 * MARK_BYTES}


@pytest.mark.parametrize(
    ("options", "cuts"),
    [
        ({"commands": 75}, [((75,), 0)]),  # the first mark is at 5
        ({"commands": 78}, []),
        ({"commands": 78}, [((78,), 25), ((78,), 0)]),
        ({"commands": 78}, [((4,), 0), ((14,), 10), ((78,), 0)]),  # too little is left for another cut
        ({"commands": 78}, [((78, 12), 10)]),
        (LARGE_ENTRIES, [((10,), 6)]),
        (LARGE_ENTRIES, [((10, 2, 20 * MARK_BYTES), 2), ((10, 2, 5 * MARK_BYTES), 6)]),
    ],
)
def test_the_log_is_cut_at_marks(options, cuts):
    """Each entry has one command and `size` bytes. `cuts` pairs the arguments of cut() with the last index that it
    allows to be removed."""
    defaults = {"trim_commands": 20, "tail_commands": 50, "tail_bytes_max": 1 << 30, "mark_commands": 5}
    settings = defaults | options
    commands, size = settings.pop("commands"), settings.pop("size", 1)
    retention = LogRetention(**settings)
    for index in range(1, commands + 1):
        retention.commands += 1
        retention.bytes += size
        retention.applied_to(index)
    for arguments, last in cuts:
        assert retention.cut(*arguments) == last
    retention.restart()
    assert retention.cut(commands) == 0, "a snapshot has replaced the log"


CAUGHT_UP = (2, 90)


def notified_by(sender, now):
    """Returns the FollowerNeeds of another member that has received a notice from `sender`."""
    other, notice = FollowerNeeds(), sender.notice(100, now)
    other.noticed(1, notice, now)
    return other


def test_the_follower_that_is_furthest_behind_counts_while_it_makes_progress():
    needs = FollowerNeeds()
    assert needs.first_needed([], 100, 0.0) == log_trimming.NOTHING
    assert needs.first_needed([(2, 50), (3, 10)], 100, 0.0) == 10
    assert needs.first_needed([(2, 60), (3, 20)], 100, STANDSTILL_S - 1) == 20
    assert needs.first_needed([(2, 70), (3, 20)], 100, 2 * STANDSTILL_S - 2) == 20
    assert needs.first_needed([(2, 80), (3, 20)], 100, 2 * STANDSTILL_S) == 80


def test_the_archive_counts_however_long_it_makes_no_progress():
    needs = FollowerNeeds()
    for now in (0.0, 10 * STANDSTILL_S):
        assert needs.first_needed([CAUGHT_UP], 100, now, 30) == 30
        other = notified_by(needs, now)
        assert other.first_needed([], 100, now, None) == 30
        # The notice has expired, and this member may be the next to write the archive.
        assert other.first_needed([], 100, now + NOTICE_VALID_S, None) == 0
    assert needs.first_needed([CAUGHT_UP], 100, 1.0, 95) == 90


def test_the_log_is_kept_while_a_large_snapshot_is_installed():
    needs = FollowerNeeds()
    needs.snapshot_begins(3, 40, 30, 0.0)
    needs.on_snapshot_transfer_end(3, True, 100.0)
    assert needs.first_needed([CAUGHT_UP, (3, 5)], 100, 100.0 + 2 * STANDSTILL_S) == 40
    assert needs.is_catching_up
    assert needs.first_needed([CAUGHT_UP, (3, 5)], 100, 100.0 + INSTALL_S) == log_trimming.NOTHING


def test_more_log_is_kept_after_a_snapshot_until_the_follower_has_caught_up():
    needs = FollowerNeeds()
    needs.first_needed([CAUGHT_UP, (3, 5)], 100, 0.0)
    assert not needs.is_catching_up
    needs.snapshot_begins(3, 40, 30, 1.0)
    needs.first_needed([CAUGHT_UP, (3, 5)], 100, 1.0)
    assert needs.is_catching_up
    needs.on_snapshot_transfer_end(3, True, 2.0)
    needs.first_needed([CAUGHT_UP, (3, 60)], 100, 2.0)
    assert needs.is_catching_up
    other = notified_by(needs, 2.0)
    other.first_needed([], 100, 2.0)
    assert other.is_catching_up
    assert other.snapshot_begins(3, 80, 30, 2.0)  # the previous snapshot has been sent
    needs.first_needed([CAUGHT_UP, (3, 100)], 100, 3.0)
    assert not needs.is_catching_up


def test_other_members_keep_the_log_while_the_notice_of_the_leader_is_valid():
    leader = FollowerNeeds()
    leader.first_needed([CAUGHT_UP, (3, 40)], 100, 0.0)
    other = notified_by(leader, 0.0)
    assert leader.notice(100, log_trimming.NOTICE_EVERY_S / 2) is None
    assert other.first_needed([], 100, NOTICE_VALID_S - 1) == 40
    assert other.first_needed([], 100, NOTICE_VALID_S) == log_trimming.NOTHING


def test_nothing_is_reported_while_all_members_are_caught_up():
    leader = FollowerNeeds()
    leader.first_needed([(2, 90), (3, 90)], 100, 0.0)
    assert leader.notice(90, 0.0) is None
    assert leader.notice(91, log_trimming.NOTICE_EVERY_S) is not None
    leader.first_needed([(2, 91), (3, 91)], 100, 2 * log_trimming.NOTICE_EVERY_S)
    assert leader.notice(91, 2 * log_trimming.NOTICE_EVERY_S) is not None  # cancels the previous notice
    assert leader.notice(91, 3 * log_trimming.NOTICE_EVERY_S) is None


@pytest.fixture
def former_leader():
    """A leader that is sending a snapshot to member 3."""
    needs = FollowerNeeds()
    assert needs.snapshot_begins(3, 40, 30, 0.0)
    needs.first_needed([], 100, 0.0)
    return needs


def test_a_snapshot_that_the_log_does_not_reach_back_to_is_not_waited_for(former_leader):
    assert notified_by(former_leader, 0.0).snapshot_begins(3, 80, 42, 0.0)


def test_a_member_that_dies_while_it_sends_a_snapshot_is_not_waited_for(former_leader):
    leader = notified_by(former_leader, 0.0)
    leader.snapshot_begins(3, 80, 41, 0.0)
    assert leader.delivered(NOTICE_VALID_S - 1) == []
    assert leader.delivered(NOTICE_VALID_S) == [3]


def test_a_malformed_notice_is_ignored():
    needs = FollowerNeeds()
    for payload in (b"", b"x", bytes(9)):
        needs.noticed(1, payload, 0.0)
    assert needs.first_needed([], 100, 0.0) == log_trimming.NOTHING


def test_one_lost_notice_causes_no_second_snapshot():
    leader, successor = FollowerNeeds(), FollowerNeeds()
    assert leader.snapshot_begins(3, 50, 40, 0.0)
    assert leader.notice(100, 0.0)  # this notice is lost
    successor.noticed(1, leader.notice(100, 0.1), 0.1)
    assert not successor.snapshot_begins(3, 60, 40, 0.2)


def test_the_next_notice_has_the_index_of_the_snapshot():
    """The first notice still has the follower's old index, which a successor may have trimmed."""
    leader, successor = FollowerNeeds(), FollowerNeeds()
    leader.first_needed([(3, 10)], 100, 0.0)
    assert leader.snapshot_begins(3, 50, 40, 0.0)
    for now in (0.0, 0.1):
        successor.noticed(1, leader.notice(100, now), now)
        leader.first_needed([(3, 10)], 100, now)
    assert not successor.snapshot_begins(3, 60, 40, 0.2)
