"""kvstore/client/results.py: the conversion of protobuf messages to results, and their truth."""

import pytest

from kvstore.client import KeyValue, results
from kvstore.pb import etcdserverpb_pb2 as pb


def test_every_field_of_a_key_keeps_its_name():
    fields = {"key": b"k", "value": b"v", "create_revision": 1, "mod_revision": 2, "version": 3, "lease": 4}
    message = pb.RangeResponse(kvs=[fields, {"key": b"l"}])
    assert results.range_result(message).kvs == [KeyValue(**fields), KeyValue(b"l", b"")]
    assert results.key_value(message.kvs[0]) == KeyValue(**fields)


@pytest.mark.parametrize(
    ("result", "attribute"),
    [
        (results.txn_result(pb.TxnResponse(succeeded=False)), "succeeded"),
        (results.range_result(pb.RangeResponse()), "kvs"),
        (results.range_result(pb.RangeResponse(count=3)), "count"),
        (results.delete_result(pb.DeleteRangeResponse()), "deleted"),
    ],
)
def test_a_failed_or_empty_result_is_true_with_a_warning_at_the_callers_line(result, attribute):
    with pytest.warns(RuntimeWarning, match=rf"result\.{attribute}") as caught:
        assert result
    assert [warning.filename for warning in caught] == [__file__]


@pytest.mark.filterwarnings("error")
def test_other_results_are_true_without_a_warning():
    assert results.txn_result(pb.TxnResponse(succeeded=True))
    assert results.range_result(pb.RangeResponse(kvs=[{"key": b"k"}], count=1))
    assert results.delete_result(pb.DeleteRangeResponse(deleted=1))
    assert results.put_result(pb.PutResponse())
