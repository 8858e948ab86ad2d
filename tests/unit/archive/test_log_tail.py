"""LogTail follows a write-ahead log that another process writes.

log.append(first, last) writes that range of entries. tail.take(index, term) returns the new entries up to that
index, or None if the log does not contain an entry with that index and term yet.
"""

import pytest

from kvstore.member.archive.log_tail import LogGap, LogTail
from raft import ConfState, SnapshotMeta
from tests.support.fixtures.archived_log import Log


@pytest.fixture
def log(tmp_path):
    log = Log(tmp_path)
    yield log
    log.wal.close()


def test_entries_are_returned_as_they_are_written(log):
    tail = LogTail(log.directory, 0)
    assert tail.take(1, 1) is None
    written = log.append(1, 3)
    assert tail.take(2, 1) == written[:2]
    assert tail.take(4, 1) is None
    written += log.append(4, 60)  # spans several segments
    written += log.append(61, 120)
    assert tail.take(120, 1) == written[2:]
    assert tail.take(120, 1) == tail.take(5, 1) == []
    written = log.append(121, 121, size=2 << 20)  # larger than a single read
    assert tail.take(121, 1) == written
    tail.close()


def test_entries_that_a_later_term_replaced_are_not_returned(log):
    surviving_entries = log.append(1, 2)
    log.append(3, 40)
    tail = LogTail(log.directory, 0)
    assert tail.take(40, 2) is None, "entry 40 of term 2 has not been written yet"
    surviving_entries += log.append(3, 40, term=2)
    assert tail.take(40, 2) == surviving_entries
    tail.close()
    new_tail = LogTail(log.directory, 20)
    assert new_tail.take(40, 2) == surviving_entries[20:]
    new_tail.close()


def test_a_tail_can_start_at_any_index(log):
    written = [entry for first in range(1, 300, 10) for entry in log.append(first, first + 9)]
    for last in range(0, 300, 17):
        tail = LogTail(log.directory, last)
        assert tail.take(300, 1) == written[last:]
        tail.close()


def test_a_truncated_log_raises_log_gap(log):
    for first in range(1, 300, 10):
        log.append(first, first + 9)
    slow = LogTail(log.directory, 0)
    assert log.wal.release(250)
    with pytest.raises(LogGap):
        LogTail(log.directory, 100)
    for _ in range(2):
        with pytest.raises(LogGap):
            slow.take(300, 1)
    slow.close()


def test_a_log_that_continues_from_a_snapshot_raises_log_gap(log):
    log.append(1, 5)
    slow, caught_up = LogTail(log.directory, 2), LogTail(log.directory, 5)
    assert caught_up.take(5, 1) == []
    after = log.append(9, 10, term=2, snapshot=SnapshotMeta(8, 2, ConfState(voters=(1,))))
    for tail in (slow, slow, caught_up, caught_up):
        with pytest.raises(LogGap):
            tail.take(10, 2)
    slow.close()
    caught_up.close()
    tail = LogTail(log.directory, 8)
    assert tail.take(10, 2) == after
    tail.close()
