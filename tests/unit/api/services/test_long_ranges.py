"""Tests how the ranges of a write are evaluated before the write is proposed.

A mark is a ComparedRange that is attached to a compare, and holds the result of that evaluation.
"""

from random import Random

import pytest

from kvstore.member.api.services import long_ranges
from kvstore.member.api.services.kv import KvService
from kvstore.member.api.services.lease import LeaseService
from kvstore.member.state.apply.deletions import Selection
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.internal_pb2 import ComparedRange
from kvstore.rpc import Status
from kvstore.shared.scheduler import Budget
from tests.support.depth import scaled
from tests.unit.api.harness import ServiceHarness, ask
from tests.unit.api.replication import leading_lease_manager
from tests.unit.state.harness import Replica, delete, nested, put

TXN, DELETE = "/etcdserverpb.KV/Txn", "/etcdserverpb.KV/DeleteRange"
REVOKE = "/etcdserverpb.Lease/LeaseRevoke"
RANGE = {"key": b"k", "range_end": b"l"}
ALL_ARE_V = pb.Compare(**RANGE, target="VALUE", value=b"v")


@pytest.fixture
def member(tmp_path):
    """A member with 30 keys, which take ten steps to read."""
    member = ServiceHarness(Replica(str(tmp_path), budget=Budget(3, 10)))
    member.replica.txn(pb.TxnRequest(success=[put(b"k%02d" % number, b"v") for number in range(30)]))
    member.replica.machine.flush()
    return member


def leases(context):
    return LeaseService(context, leading_lease_manager(context), Random(1))


def run_call(member, path, request):
    call = ask(KvService(member.context), path, request)
    member.run()
    return call


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("last", [b"v", b"other"])
def test_other_writes_do_not_wait_for_a_long_compare(member, is_nested, last):
    replica, steps = member.replica, []
    replica.put(b"k29", last)
    request = pb.TxnRequest(compare=[ALL_ARE_V], success=[put(b"done")])
    if is_nested:
        request = pb.TxnRequest(success=[pb.RequestOp(request_txn=request)])
    member._propose = lambda kind, payload, *_: replica.apply(
        (kind, pb.TxnRequest.FromString(payload)), between=lambda: steps.append(1)
    )
    run_call(member, TXN, request)
    assert replica.range(b"done").count == (last == b"v")
    assert len(steps) <= is_nested


@pytest.mark.parametrize("seed", range(scaled(40)))
def test_a_mark_never_changes_the_result(member, seed):
    """Writes and compactions happen during and after the evaluation that produces the mark."""
    replica, random = member.replica, Random(seed)

    def change():
        key, kind = b"%c%02d" % (random.choice(b"jkkkl"), random.randrange(32)), random.random()
        if kind < 0.6:
            replica.put(key, b"v" if random.random() < 0.85 else b"other")
        elif kind < 0.8:
            replica.delete(key, random.choice((b"", b"", b"", key + b"1", b"k9")))
        elif replica.machine.revision > replica.machine.compact_revision:
            replica.compact(replica.machine.revision)
            replica.machine.flush()
            replica.turns()
            replica.machine.flush()

    for _ in range(10):
        compare = random.choice((ALL_ARE_V, pb.Compare(**RANGE, target="VERSION", result="LESS", version=3)))
        request = pb.TxnRequest(compare=[compare])
        for _ in long_ranges.prepare(replica.machine, request, 1 << 20):
            if random.random() < 0.2:
                change()
        for _ in range(random.randrange(4)):
            change()
        assert replica.txn(request).succeeded == replica.txn(pb.TxnRequest(compare=[compare])).succeeded


def test_a_mark_supplied_by_a_client_is_ignored(member):
    forged = pb.Compare(**RANGE, target="VALUE", value=b"other")
    forged.MergeFromString(ComparedRange(revision=member.replica.machine.revision).SerializeToString())
    for success in ([], [put(b"done")]):
        request = pb.TxnRequest(compare=[forged], success=success)
        assert not pb.TxnResponse.FromString(run_call(member, TXN, request).sent[0]).succeeded
    assert member.replica.txn(request).succeeded, "the mark takes effect if it reaches the log"


@pytest.mark.parametrize(
    ("path", "request_of"),
    [
        (DELETE, lambda end: pb.DeleteRangeRequest(key=b"k", range_end=end)),
        (TXN, lambda end: pb.TxnRequest(success=[nested(delete(b"k", end))])),
    ],
)
def test_a_deletion_that_does_not_fit_into_memory_is_rejected(member, monkeypatch, path, request_of):
    monkeypatch.setattr(long_ranges, "deletion_cost", lambda keys, key_bytes, page_bytes: keys * (4 << 20))
    member.replica.machine.memory_bytes = 128 << 20
    status, text = run_call(member, path, request_of(b"l")).ended
    assert status == Status.INVALID_ARGUMENT
    assert "128 MiB of memory; delete them in parts" in text
    assert member.replica.range(**RANGE).count == 30
    assert run_call(member, path, request_of(b"k1")).ended == (0, "")
    assert member.replica.range(**RANGE).count == 20


@pytest.mark.parametrize(
    ("service", "path", "asked", "large"),
    [
        (KvService, DELETE, pb.DeleteRangeRequest(**RANGE), [Selection(b"k", b"l")]),
        (KvService, DELETE, pb.DeleteRangeRequest(key=b"k", range_end=b"k1"), []),
        (KvService, TXN, pb.TxnRequest(success=[nested(delete(b"k", b"\0"))]), [Selection(b"k")]),
        (KvService, TXN, pb.TxnRequest(failure=[delete(b"k", b"l")]), []),
        (leases, REVOKE, pb.LeaseRevokeRequest(ID=7), [Selection(lease=7)]),
        (leases, REVOKE, pb.LeaseRevokeRequest(ID=0), []),
    ],
)
def test_a_large_deletion_is_proposed_when_it_is_prepared(member, service, path, asked, large):
    member.replica.grant(7)
    member.replica.txn(pb.TxnRequest(success=[put(b"m%02d" % number, lease=7) for number in range(11)]))
    preparations = []
    member.context.writes._delete_many = preparations.append
    call = ask(service(member.context), path, asked)
    member.run()
    assert [selection for deletion in preparations for selection in deletion.selections] == large
    for deletion in preparations:
        assert call.ended is None
        deletion.propose(deletion.done)
    member.run()
    assert call.ended is not None


def test_a_deletion_that_is_canceled_during_its_preparation_counts_as_abandoned(member):
    preparations = []
    member.context.writes._delete_many = preparations.append
    call = run_call(member, DELETE, pb.DeleteRangeRequest(**RANGE))
    assert not preparations[0].done.is_abandoned
    call.cancelled = True
    assert preparations[0].done.is_abandoned
