"""Requests that are rejected before they are proposed."""

import pytest

from kvstore import errors
from kvstore.member.state.apply.checks import (
    check_delete,
    check_range,
    check_txn,
    is_read_only,
    is_serializable,
    put_cost,
)
from kvstore.pb.etcdserverpb_pb2 import Compare, DeleteRangeRequest, RangeRequest, TxnRequest
from tests.unit.state.harness import delete, get, nested, put


def test_a_key_is_needed():
    for check, request in ((check_range, RangeRequest()), (check_delete, DeleteRangeRequest(range_end=b"z"))):
        with pytest.raises(errors.EmptyKey):
            check(request)


@pytest.mark.parametrize(
    "operations",
    [
        [put(b"k"), put(b"k")],
        [put(b"k"), delete(b"a", b"z")],
        [delete(b"a", b"z"), put(b"k")],
        [delete(b"a", b"\0"), put(b"k")],
        [delete(b"k"), put(b"k")],
        [put(b"k"), nested(put(b"k"))],
        [nested(put(b"k")), nested(put(b"k"))],
        [nested(delete(b"k")), put(b"k")],
        [nested(put(b"k")), nested(delete(b"k"))],
        [nested(nested(put(b"k"))), delete(b"k")],
    ],
)
def test_duplicate_keys_in_a_transaction_are_refused(operations):
    for request in (TxnRequest(success=operations), TxnRequest(failure=operations)):
        with pytest.raises(errors.DuplicateKey):
            check_txn(request, 128)


@pytest.mark.parametrize(
    "operations",
    [
        [delete(b"a", b"z"), delete(b"k")],
        [delete(b"a", b"k"), put(b"k")],
        [nested(put(b"k"), otherwise=(put(b"k"),))],
        [nested(put(b"k"), otherwise=(delete(b"k"),))],
        [nested(delete(b"a", b"z"), otherwise=(put(b"k"),))],
        [put(b"k"), get(b"k")],
    ],
)
def test_allowed_repetitions_of_a_key(operations):
    check_txn(TxnRequest(success=operations), 128)
    check_txn(TxnRequest(success=[put(b"k")], failure=[put(b"k")]), 128)


def test_nested_operations_count_towards_the_limit():
    inner = [get(b"k")] * 2
    check_txn(TxnRequest(success=[nested(*inner)]), 3)
    with pytest.raises(errors.TooManyOperations):
        check_txn(TxnRequest(success=[nested(*inner), get(b"k")]), 3)
    with pytest.raises(errors.TooManyOperations):
        check_txn(TxnRequest(compare=[Compare(key=b"k")] * 4), 3)


def test_read_only_and_serializable_transactions():
    assert is_read_only(TxnRequest()) and is_serializable(TxnRequest())
    assert is_read_only(TxnRequest(success=[get(b"k")]))
    assert not is_read_only(TxnRequest(failure=[nested(get(b"k"))])), "a nested transaction counts as a write"
    assert not is_serializable(TxnRequest(success=[get(b"k")]))
    assert put_cost(TxnRequest(failure=[nested(put(b"k"))]))
    assert not put_cost(TxnRequest(success=[nested(delete(b"k"))]))
