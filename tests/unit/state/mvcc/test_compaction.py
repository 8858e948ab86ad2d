"""Tests physical compaction, which removes old versions in batches (slices), also across restarts."""

import pytest

from kvstore.member.commands import Kind
from kvstore.member.state.encoding.records import REVISION
from kvstore.member.state.mvcc.compaction import RATE_FACTOR_MAX, SLICE_EVERY_S, CompactionRate
from kvstore.pb.etcdserverpb_pb2 import PutRequest
from kvstore.shared.scheduler import STEP_ITEMS, run_to_end
from tests.unit.state.harness import Replica, hash_kv


def stored_revisions(replica):
    """Returns the revisions in LMDB's history table."""
    replica.machine.flush()
    return [REVISION.unpack(position)[0] for position, _ in replica.machine.storage.reader.history(bytes(12))]


def test_current_versions_and_a_tombstone_at_the_compaction_revision_stay(replica):
    replica.put(b"a")  # revision 2
    replica.put(b"a")  # 3
    replica.put(b"b")  # 4
    replica.delete(b"b")  # 5
    replica.put(b"c")  # 6
    replica.delete(b"c")  # 7
    replica.put(b"a")  # 8
    replica.compact(7)
    replica.turns()
    assert stored_revisions(replica) == [3, 7, 8]
    assert replica.machine.storage.reader.latest(b"b") is None, "the key is removed with its tombstone"
    assert replica.machine.storage.reader.latest(b"c") is not None
    replica.compact(8)
    replica.turns()
    assert stored_revisions(replica) == [8]
    assert replica.machine.storage.reader.latest(b"c") is None
    assert replica.machine.compactor.removed_revision == replica.machine.compact_revision == 8


def test_compaction_in_slices_continues_after_a_crash(replica):
    count = STEP_ITEMS * 5
    for number in range(count):
        replica.put(b"k%d" % (number % 3), b"%d" % number)
    replica.machine.flush()
    replica.compact(count)
    expected = replica.values(count)
    assert replica.step(), "there is more to do"
    replica.step()
    assert replica.machine.compactor.removed_revision < replica.machine.compact_revision
    before = hash_kv(replica.machine)
    replica.reopen(crash=True)
    assert hash_kv(replica.machine) == before, "a hash does not depend on the removal's progress"
    assert replica.values(count) == expected
    replica.turns()
    assert replica.machine.compactor.removed_revision == count
    assert stored_revisions(replica) == [count - 2, count - 1, count, count + 1]
    assert (hash_kv(replica.machine), replica.values(count)) == (before, expected)


def test_rate_limit():
    rate = CompactionRate(STEP_ITEMS)
    assert rate.due(100.0, 1000, 0) == STEP_ITEMS, "the first slice"
    assert rate.due(100.0 + SLICE_EVERY_S / 2, 1000, 0) == 0, "no slice is due yet"
    assert rate.due(100.0 + 0.95 * SLICE_EVERY_S, 1000, 0) == STEP_ITEMS
    assert rate.due(100.1, 1000, 0) == STEP_ITEMS, "a late slice is no larger"
    assert rate.due(100.2, 1000, 70) == STEP_ITEMS + 70, "the slice grows by the number of new writes"
    assert rate.due(100.3, 1000, 70) == STEP_ITEMS
    assert rate.due(100.3 + SLICE_EVERY_S, 1_000_000, 70) > 1.5 * STEP_ITEMS, (
        "a large backlog raises the rate"
    )
    assert rate.due(100.5, 1_000_000, 70) == STEP_ITEMS * RATE_FACTOR_MAX
    assert rate.due(400.0, 1_000_000, 90_000) == STEP_ITEMS, "the first slice of the next compaction"


def test_compaction_is_spread_over_time(tmp_path):
    """Slices follow a single timer, however often turn() is called."""
    now, timers, wakeups = [0.0], [], []
    replica = Replica(
        tmp_path,
        now=lambda: now[0],
        call_later=lambda delay, call: timers.append(call),
    )
    replica.machine.on_work.append(lambda: wakeups.append(1))
    machine, count, steps = replica.machine, STEP_ITEMS * 10, 0
    replica.apply(*((Kind.PUT, PutRequest(key=b"k%d" % (number % 3))) for number in range(count)))
    machine.flush()
    replica.compact(count)
    while machine.compactor.removed_revision < count:
        machine.turn()
        removed_before = machine.compactor.removed_revision
        assert not machine.turn(), "turn() requests another call although no slice is due"
        assert machine.compactor.removed_revision == removed_before
        assert len(timers) <= 1
        now[0] += SLICE_EVERY_S
        wakeups.clear()
        if timers:
            timers.pop()()
            assert wakeups and machine.compactor.removed_revision > removed_before, (
                "the timer alone runs a slice"
            )
        steps += 1
    assert 5 <= steps < 100
    assert stored_revisions(replica) == [count - 2, count - 1, count, count + 1]
    assert not machine.turn()
    assert not timers, "an idle member has no timer"


def test_space_counts_as_freed_even_if_the_last_slice_removes_nothing(replica):
    """A physical compaction responds once the space is freed, which must not depend on a later write."""
    replica.put(b"k")
    replica.put(b"k")
    for number in range(2 * STEP_ITEMS):
        replica.put(b"new%d" % number)
    replica.machine.flush()
    replica.compact(replica.machine.revision)
    replica.turns()
    assert replica.machine.compactor.freed_revision == replica.machine.compact_revision


@pytest.mark.parametrize("last", [b"k", b"other"])
def test_a_client_gets_the_same_hash_before_and_after_a_compaction(replica, last):
    """The hash is also stable while versions are being removed, and if the compaction revision is a deletion."""
    machine = replica.machine
    compact_revisions = []
    for number in range(3 * STEP_ITEMS):
        replica.put(b"k%d" % (number % 3), b"%d" % number)
        if number % STEP_ITEMS == STEP_ITEMS - 1:
            replica.put(last)
            replica.delete(last)
            compact_revisions.append(machine.revision)
    replica.put(b"later")
    machine.flush()
    hashes = {}
    for compact_revision in compact_revisions:
        before = hashes[compact_revision] = run_to_end(machine.compactor.hash_for_client(compact_revision))
        replica.compact(compact_revision)
        assert run_to_end(machine.compactor.hash_for_client(compact_revision)) == before
        replica.step()
        assert {
            revision: run_to_end(machine.compactor.hash_for_client(revision)) for revision in hashes
        } == hashes
    replica.turns()
    assert machine.compactor.removed_revision == compact_revisions[-1]
    assert {
        revision: run_to_end(machine.compactor.hash_for_client(revision)) for revision in compact_revisions
    } == hashes
