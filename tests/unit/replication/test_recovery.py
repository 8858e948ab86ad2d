"""Tests at which index a member resumes after a restart."""

import pytest

from kvstore.member.replication import recovery
from kvstore.member.wal.log import Recovered
from raft import ConfState, Entry, HardState, SnapshotMeta
from tests.unit.wal.reference_run import CONF, METADATA


def recovered_log(last):
    entries = [Entry(index, 1, b"") for index in range(3, last + 1)]
    return Recovered(
        METADATA, 1, HardState(1, 0, last), CONF, None, base_index=2, base_term=1, entries=entries
    )


def test_a_state_ahead_of_the_log_replaces_it():
    conf = ConfState((1, 2))
    state, is_replaced = recovery.combine_log_and_state(recovered_log(4), applied=6, term=2, conf=conf)
    assert (state.base, state.entries, is_replaced) == (SnapshotMeta(6, 2, conf), [], True)
    state, is_replaced = recovery.combine_log_and_state(recovered_log(4), applied=3, term=1, conf=conf)
    assert (state.base.index, len(state.entries), is_replaced) == (2, 2, False)


def test_entries_between_state_and_log_are_missing():
    with pytest.raises(recovery.StateBehindLog, match="the entries between are missing"):
        recovery.combine_log_and_state(recovered_log(4), applied=1, term=1, conf=CONF)
