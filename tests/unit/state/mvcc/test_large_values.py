"""The steps of a long job are limited in bytes, so each step reads only a few large values."""

import itertools
import tracemalloc

import pytest

from kvstore.member.commands import Kind
from kvstore.member.state.apply.deletions import Selection
from kvstore.member.state.mvcc import ranges
from kvstore.member.state.mvcc.kv_hash import hash_versions
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.internal_pb2 import LeaseExpire
from kvstore.shared.scheduler import run_to_end
from tests.unit.state.harness import Replica, delete, hash_kv, put, read_page

COUNT, VALUE_BYTES = 40, 300_000
KEYS = [b"k%02d" % number for number in range(COUNT)]
ALL = {"key": b"k", "range_end": b"l"}
STEPS_MIN = COUNT // 4


def value_of(key):
    return key[::-1] * (VALUE_BYTES // len(key))


def replica_with_large_values(folder, lease_of=lambda number: 1):
    replica = Replica(folder)
    replica.put(b"k")  # the size of this first value must not be used to estimate the others
    for number, key in enumerate(KEYS, 1):
        replica.grant(number)
        replica.put(key, value_of(key), lease=lease_of(number))
    replica.machine.flush()
    return replica


@pytest.fixture
def replica(tmp_path):
    replica = replica_with_large_values(tmp_path)
    yield replica
    replica.machine.abandon()


def apply_in_steps(replica, *commands):
    """Applies the commands, checks that this takes at least STEPS_MIN steps, and returns the outcomes."""
    steps = itertools.count()
    outcomes = replica.apply(*commands, between=steps.__next__)
    assert next(steps) >= STEPS_MIN
    return outcomes


def with_peak(work):
    """Returns the result of work(), and its peak memory as a multiple of the value size."""
    tracemalloc.start()
    try:
        return work(), tracemalloc.get_traced_memory()[1] / VALUE_BYTES
    finally:
        tracemalloc.stop()


def test_a_page_of_a_range_copies_little_more_than_it_returns(replica):
    keyspace = replica.machine.keyspace
    keyspace.budget.bytes_max = 128 << 10
    page, peak = with_peak(lambda: read_page(keyspace, b"k", b"l", bulk=False))
    assert page.count == 2
    assert peak < 8


@pytest.mark.parametrize("order", ["ASCEND", "DESCEND"])
def test_a_sorted_reply_is_made_in_parts(replica, order):
    replica.machine.scheduler.budget.bytes_max = 128 << 10
    request = pb.RangeRequest(**ALL, sort_order=order, sort_target="VALUE")
    parts = run_to_end(ranges.read(replica.machine.keyspace, request))
    assert max(map(len, parts)) < 2 * VALUE_BYTES
    values = [kv.value for kv in pb.RangeResponse.FromString(b"".join(parts)).kvs]
    assert values == sorted([b"", *map(value_of, KEYS)], reverse=order == "DESCEND")


def test_hash(replica):
    assert len(list(hash_versions(replica.machine.keyspace))) >= STEPS_MIN


def test_compaction(replica):
    replica.compact(replica.machine.revision)
    assert len(list(itertools.takewhile(bool, iter(replica.step, None)))) >= STEPS_MIN


def test_a_count_at_an_earlier_revision_does_not_load_all_later_versions(replica):
    response, peak = with_peak(lambda: replica.range(**ALL, count_only=True, revision=3))
    assert response.count == 2
    assert peak < COUNT / 2


def test_small_puts_that_replace_large_values(replica):
    apply_in_steps(replica, *[(Kind.PUT, pb.PutRequest(key=key, value=b"small")) for key in KEYS])
    assert set(replica.values().values()) == {b"", b"small"}


@pytest.mark.parametrize("options", [{}, {"prev_kv": True}])
def test_a_transaction_that_replaces_and_deletes_large_values(replica, options):
    before = replica.machine.revision
    ops = [put(key, b"small", **options) for key in KEYS[::2]] + [delete(key) for key in KEYS[1::2]]
    [(revision, body)] = apply_in_steps(replica, (Kind.TXN, pb.TxnRequest(success=ops)))
    assert (revision, len(pb.TxnResponse.FromString(body).responses)) == (before + 1, COUNT)
    assert replica.values() == {b"k": b"", **dict.fromkeys(KEYS[::2], b"small")}


def test_a_transaction_that_compares_large_values(replica):
    compares = [pb.Compare(key=key, target="VERSION", version=1) for key in KEYS]
    [(_, body)] = apply_in_steps(replica, (Kind.TXN, pb.TxnRequest(compare=compares, success=[put(b"a")])))
    assert pb.TxnResponse.FromString(body).succeeded


def test_revoking_a_lease_with_large_values(replica, tmp_path):
    """A member that has not flushed the values yet deletes them in one step, with the same result."""
    assert replica.machine.deletions.is_large(Selection(lease=1))
    apply_in_steps(replica, (Kind.LEASE_REVOKE, pb.LeaseRevokeRequest(ID=1)))
    assert replica.values() == {b"k": b""}
    other = Replica(tmp_path / "other")
    other.log = replica.log
    other.replay()
    assert hash_kv(other.machine) == hash_kv(replica.machine)
    other.machine.abandon()


def test_expiry_of_many_leases_with_one_large_value_each(tmp_path):
    replica = replica_with_large_values(tmp_path, lambda number: number)
    apply_in_steps(replica, (Kind.LEASE_EXPIRE, LeaseExpire(term=1, IDs=range(1, COUNT + 1))))
    assert replica.values() == {b"k": b""}
    replica.machine.abandon()
