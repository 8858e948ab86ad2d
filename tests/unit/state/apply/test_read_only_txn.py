"""A read-only transaction runs in steps, and sees only the revision at which it began."""

import pytest

from kvstore import errors
from kvstore.member.state.apply import txn
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.shared.scheduler import run_to_end
from tests.unit.state.harness import get


def test_a_revision_that_is_written_during_the_comparisons_is_a_future_revision(replica):
    revision = replica.put(b"k", b"old")
    replica.machine.scheduler.budget.items = replica.machine.scheduler.budget.items_left = 1
    is_old = pb.Compare(key=b"k", target=pb.Compare.VALUE, result=pb.Compare.EQUAL, value=b"old")
    request = pb.TxnRequest(compare=[is_old], success=[get(b"k", revision=revision + 1)])
    job = txn.read_only(replica.machine.keyspace, request)
    next(job)
    assert replica.put(b"k", b"new") == revision + 1
    with pytest.raises(errors.FutureRevision):
        run_to_end(job)
