"""Tests the storage quota: which writes are admitted, and which are rejected while an alarm is active."""

import pytest

from kvstore import errors
from kvstore.member.commands import Kind
from kvstore.member.state.apply.checks import put_cost
from kvstore.member.state.storage.space import PUT_COST_BYTES, Space
from kvstore.pb.etcdserverpb_pb2 import AlarmRequest, AlarmType, LeaseGrantRequest, PutRequest, TxnRequest
from tests.unit.state.harness import Replica, delete, get, nested, put


def test_large_write_that_does_not_fit_raises_no_alarm():
    space = Space(1000, 10**9, lambda: 0)
    space.file_measured(500, 0)
    assert not space.admit(600)
    assert not space.is_full
    space.file_measured(950, 0)
    assert not space.admit(60)
    assert space.is_full
    space.forget_refusal()
    assert not space.is_full, "the earlier rejection no longer counts"
    space.file_measured(1000, 0)
    assert space.is_full


def test_the_file_size_limit_applies_even_below_the_quota():
    space = Space(1000, 1800, lambda: 0)
    space.file_measured(700, 1400)
    assert space.admit(300)
    space.file_measured(700, 1790)
    assert not space.admit(11)
    assert space.used == 990 and not space.has_room


@pytest.mark.parametrize(
    ("size", "etcd_bytes"), [(200, 319), (1_000, 1_390), (3_000, 4_100), (10_000, 10_350)]
)
def test_quota_counts_at_most_what_etcd_would(tmp_path, size, etcd_bytes):
    """`etcd_bytes` is etcd 3.5.30's usage per key for values of this size, measured with 25 MB of data."""
    replica = Replica(str(tmp_path))
    for number in range(2_000_000 // size):
        replica.put(b"/registry/pods/default/%08d" % number, bytes(size))
    replica.machine.flush()
    etcd_total = 2_000_000 // size * etcd_bytes
    assert 0.6 * etcd_total < replica.machine.space.db_size_in_use < 1.02 * etcd_total


def test_size_shrinks_when_the_database_is_defragmented(tmp_path):
    replica = Replica(tmp_path, quota_bytes=400_000)
    machine = replica.machine
    for number in range(2_000):
        replica.put(b"k%d" % (number % 50), bytes(1_000))
    machine.flush()
    replica.compact(machine.revision)
    replica.turns()
    machine.flush()
    assert machine.space.db_size > 5 * machine.space.db_size_in_use
    machine.space.file_replaced(*machine.storage.reader.sizes())
    assert machine.space.db_size == machine.space.db_size_in_use < 200_000
    assert not machine.space.is_over_quota
    for number in range(500):
        replica.put(b"new%d" % number, bytes(1_000))
    assert machine.space.is_over_quota, "counted before it is stored"
    machine.flush()
    assert machine.space.db_size == machine.space.db_size_in_use > 500_000
    replica.reopen(crash=False)
    assert replica.machine.space.db_size > 500_000


@pytest.mark.parametrize("quota", [0, -1, 10**12])
def test_map_size_is_the_limit_without_a_quota(quota):
    space = Space(quota, 10**9, lambda: 0)
    assert space.quota == 10**9
    space.file_measured(10**9, 0)
    assert not space.admit(1)


def test_cost_of_a_transaction_is_that_of_its_larger_branch():
    small_put = put(b"k", bytes(99))
    assert put_cost(TxnRequest(success=[small_put], failure=[nested(small_put, small_put)])) == 2 * (
        PUT_COST_BYTES + 100
    )
    assert put_cost(TxnRequest(success=[get(b"k")])) == 0


@pytest.fixture
def replica(tmp_path):
    replica = Replica(str(tmp_path))
    replica.put(b"before", b"x")
    replica.grant(7)
    replica.put(b"leased", lease=7)
    yield replica
    replica.machine.abandon()


def alarm(replica, kind, action=AlarmRequest.ACTIVATE):
    replica.do(Kind.ALARM, AlarmRequest(action=action, memberID=1, alarm=kind))


def test_alarm_nospace_refuses_commands_that_need_space(replica):
    alarm(replica, AlarmType.NOSPACE)
    for _ in range(2):
        for kind, request in (
            (Kind.PUT, PutRequest(key=b"k")),
            (Kind.TXN, TxnRequest(failure=[put(b"k")])),
            (Kind.LEASE_GRANT, LeaseGrantRequest(ID=9, TTL=9)),
        ):
            with pytest.raises(errors.NoSpace):
                replica.do(kind, request)
        replica.reopen(crash=False)  # the alarm stays in effect after a restart
    assert replica.txn(TxnRequest(success=[delete(b"before")])).succeeded
    replica.revoke(7)
    replica.compact(replica.machine.revision)
    assert replica.values() == {}
    alarm(replica, AlarmType.NOSPACE, AlarmRequest.DEACTIVATE)
    replica.put(b"k")
