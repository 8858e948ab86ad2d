"""Range responses stay within the member's memory budget."""

import pytest

from kvstore import errors
from kvstore.member.api.services.kv import KvService
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.rpc import Status
from tests.unit.api.harness import ServiceHarness, ask
from tests.unit.state.harness import Replica, put

RANGE, TXN = "/etcdserverpb.KV/Range", "/etcdserverpb.KV/Txn"
ALL = {"key": b"k", "range_end": b"l"}
OK = (0, "")


@pytest.fixture(scope="module")
def member(tmp_path_factory):
    """A member with 8 MB of values, and a budget of 4 MiB for responses."""
    replica = Replica(str(tmp_path_factory.mktemp("member")))
    replica.txn(pb.TxnRequest(success=[put(b"k%02d" % number, bytes(100_000)) for number in range(80)]))
    replica.machine.flush()
    replica.machine.memory_bytes = 64 << 20
    yield ServiceHarness(replica)
    replica.machine.abandon()


def outcomes(member, path, *requests):
    calls = [ask(KvService(member.context), path, request) for request in requests]
    member.run()
    return [call.ended for call in calls]


def gets(*ranges):
    return [pb.RequestOp(request_range=pb.RangeRequest(**fields)) for fields in ranges]


@pytest.mark.parametrize(
    ("path", "message"),
    [
        (RANGE, pb.RangeRequest(**ALL)),
        (RANGE, pb.RangeRequest(**ALL, min_mod_revision=1)),
        (RANGE, pb.RangeRequest(**ALL, sort_order="DESCEND")),
        (TXN, pb.TxnRequest(success=gets(*[{"key": b"k00"}] * 80))),
        (TXN, pb.TxnRequest(success=gets(*[{"key": b"k0", "range_end": b"k1"}] * 8))),
    ],
)
def test_a_response_above_the_budget_is_rejected_and_frees_its_share(member, path, message):
    [(status, text)] = outcomes(member, path, message)
    assert status == Status.INVALID_ARGUMENT
    assert "4 MiB that a member with 64 MiB" in text and "in pages" in text
    assert outcomes(member, RANGE, pb.RangeRequest(**ALL, limit=35)) == [OK]


@pytest.mark.parametrize(
    "fields",
    [
        {"keys_only": True},
        {"count_only": True},
        {"sort_order": "DESCEND", "limit": 5},
        {"max_mod_revision": 1},
    ],
)
def test_only_returned_data_counts_against_the_budget(member, fields):
    assert outcomes(member, RANGE, pb.RangeRequest(**ALL, **fields)) == [OK]


def test_unsent_responses_cause_only_large_ranges_to_be_rejected(member, monkeypatch):
    monkeypatch.setattr(member.context.long_calls, "unsent_bytes", lambda: 4 << 20)
    large, small = (pb.RangeRequest(**ALL, limit=limit) for limit in (35, 15))
    busy = (Status.RESOURCE_EXHAUSTED, errors.TooManyRequests.text)
    assert outcomes(member, RANGE, large, small) == [busy, OK]


def test_a_committed_transaction_is_not_reported_as_rejected(member):
    [ended] = outcomes(member, TXN, pb.TxnRequest(success=[put(b"written", b""), *gets(ALL)]))
    assert ended == errors.status_of(errors.OutcomeUnknown())
    assert member.replica.range(key=b"written").count == 1
