"""The scan of an encoded transaction rejects what could not be decoded within memory, and nothing permitted."""

import pytest

from kvstore import errors
from kvstore.member.api.txn_size import check_encoded_txn
from kvstore.pb.etcdserverpb_pb2 import TxnRequest
from kvstore.shared.memory_budget import MemoryBudget
from tests.unit.state.harness import nested, put

MEMORY_BYTES = 8 << 20
OPERATIONS = MemoryBudget(MEMORY_BYTES).operations
COMPARES = TxnRequest(compare=[{}] * 10 * OPERATIONS)


@pytest.mark.parametrize(
    "data",
    [
        COMPARES.SerializeToString(),
        TxnRequest(failure=[{"request_txn": COMPARES}]).SerializeToString(),
        b"\x7b\x7c" + COMPARES.SerializeToString(),
    ],
    ids=["flat", "nested", "after a group"],
)
def test_too_many_operations_are_rejected(data):
    with pytest.raises(errors.TransactionTooLarge):
        check_encoded_txn(data, MEMORY_BYTES)


def test_the_largest_permitted_transaction_and_malformed_data_pass():
    request = TxnRequest(success=[nested(*[put(b"\x0a\x00" * 50)] * (OPERATIONS - 1))])
    check_encoded_txn(request.SerializeToString(), MEMORY_BYTES)
    check_encoded_txn(b"\xff" * 100_000, MEMORY_BYTES)
