"""raft/log.py: appends, conflicts, compaction and snapshots.

`RaftLog.stored` is the last index that has been evicted from memory, so that its entry exists only on disk.
"""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raft import membership
from raft.log import ENTRY_BYTES, Entry, EntryID, EntryKind, RaftLog
from raft.types import ConfState

CONF = ConfState((1, 2, 3))


def entries(first, *terms):
    """Returns consecutive entries from index `first`, one for each term."""
    return [Entry(first + offset, term, b"%d" % (first + offset)) for offset, term in enumerate(terms)]


def log(*terms, base=0, committed=0):
    return RaftLog(
        base=base,
        base_term=1,
        entries=entries(base + 1, *terms),
        committed=committed or base,
        conf=CONF,
        conf_index=base,
    )


def ids(raft_log):
    first, last = raft_log.first_index, raft_log.last_index
    return [str(e) for e in raft_log.slice(first, last, bytes_max=1 << 30)] if last >= first else []


def test_a_truncated_configuration_is_not_in_force():
    raft_log, new_conf = log(1), ConfState((1, 2))
    raft_log.append([Entry(2, 1, membership.encode(new_conf), EntryKind.CONFIG)])
    assert raft_log.conf == new_conf
    raft_log.try_append(1, 1, entries(2, 2))
    assert raft_log.conf == CONF


def test_committed_entries_are_never_truncated():
    raft_log = log(1, 1, 1, committed=3)
    with pytest.raises(AssertionError, match="would lose committed 3"):
        raft_log.try_append(1, 1, entries(2, 2))


def test_write_of_an_overwritten_entry_does_not_count():
    """Row 18 of tests/simulation/mutants/FOUND.md: the write finishes after another entry has taken its index."""
    raft_log = log(1)
    raft_log.append(entries(2, 1, 1))
    raft_log.next_unwritten()
    raft_log.try_append(1, 1, entries(2, 2))
    assert not raft_log.mark_durable(EntryID(1, 3))
    assert not raft_log.mark_durable(EntryID(1, 2))
    assert raft_log.durable == 1
    assert raft_log.mark_durable(EntryID(2, 2))
    assert raft_log.durable == 2


def test_conflict_hint_skips_all_entries_of_conflicting_terms():
    raft_log = log(1, 1, 4, 4, 4)
    assert raft_log.conflict_hint(5, 3) == (2, 1)
    assert raft_log.conflict_hint(99, 4) == (5, 4)
    assert log(5, 5).conflict_hint(2, 2) == (0, 1)
    assert log(5, base=10).conflict_hint(7, 2) == (7, 0)


def test_snapshot_replaces_the_whole_log():
    """Row 29 of tests/simulation/mutants/FOUND.md."""
    raft_log = log(1, 1, 2, 2, committed=2)
    raft_log.restore(3, 3, CONF)
    assert (raft_log.base, raft_log.base_term, raft_log.last_index, raft_log.committed) == (3, 3, 3, 3)
    assert ids(raft_log) == []


@given(st.lists(st.integers(1, 3), max_size=8), st.lists(st.integers(1, 3), max_size=8), st.integers(0, 8))
def test_accepted_append_makes_the_logs_equal(followers, leaders, prev):
    """The logs are equal up to the last entry of the append."""
    follower_terms, leader_terms = sorted(followers), sorted(leaders)
    prev = min(prev, len(leader_terms))
    follower, leader = log(*follower_terms), log(*leader_terms)
    sent_entries = entries(prev + 1, *leader_terms[prev:])
    prev_term = leader.term(prev)
    last = follower.try_append(prev, prev_term, sent_entries)
    if last is None:
        assert follower.term(prev) != prev_term
        assert ids(follower) == ids(log(*follower_terms))
        return
    assert last == len(leader_terms)
    assert ids(follower)[prev:last] == ids(leader)[prev:last]


def test_oldest_applied_entries_are_evicted_from_memory():
    """A log with only its tail in memory gives the same results as a log that is entirely in memory."""
    full_log, evicted_log = (log(1, 1, 2, 2, 4, 4, 4, 5, committed=8) for _ in range(2))
    for raft_log in (full_log, evicted_log):
        raft_log.applying = 7
        raft_log.applied_to(7)
    evicted_log.free_memory(1 << 20)
    assert evicted_log.stored == 0
    evicted_log.free_memory(0)
    assert evicted_log.stored == 7
    assert [evicted_log.term(index) for index in range(10)] == [full_log.term(index) for index in range(10)]
    hints = [(index, term) for index in range(10) for term in range(7)]
    assert [evicted_log.conflict_hint(*hint) for hint in hints] == [
        full_log.conflict_hint(*hint) for hint in hints
    ]
    assert (evicted_log.last_index, evicted_log.last_term) == (8, 5)
    assert evicted_log.last_stored_of_term(3) == 4
    for raft_log in (full_log, evicted_log):
        raft_log.compact(3)
    assert [evicted_log.term(index) for index in range(10)] == [full_log.term(index) for index in range(10)]
    assert [evicted_log.conflict_hint(*hint) for hint in hints] == [
        full_log.conflict_hint(*hint) for hint in hints
    ]
    evicted_log.compact(7)
    assert (evicted_log.base, evicted_log.base_term, evicted_log.stored, evicted_log.last_index) == (
        7,
        4,
        7,
        8,
    )


def test_only_half_of_the_memory_is_freed_at_a_time():
    raft_log = log(*[1] * 100, committed=100)
    raft_log.applying = 100
    raft_log.applied_to(100)
    raft_log.free_memory(99 * ENTRY_BYTES)
    assert 50 <= raft_log.stored <= 53


def test_entries_that_are_not_durable_stay_in_memory():
    raft_log = log(1, 1, committed=2)
    raft_log.append(entries(3, 1))
    raft_log.committed = raft_log.applying = 3
    raft_log.applied_to(3)
    raft_log.free_memory(0)
    assert raft_log.stored == 2
