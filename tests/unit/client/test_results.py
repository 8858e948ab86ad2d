"""kvstore/client/results.py: the conversion of protobuf messages to results."""

from kvstore.client import KeyValue, results
from kvstore.pb import etcdserverpb_pb2 as pb


def test_every_field_of_a_key_keeps_its_name():
    fields = {"key": b"k", "value": b"v", "create_revision": 1, "mod_revision": 2, "version": 3, "lease": 4}
    message = pb.RangeResponse(kvs=[fields, {"key": b"l"}])
    assert results.range_result(message).kvs == [KeyValue(**fields), KeyValue(b"l", b"")]
    assert results.key_value(message.kvs[0]) == KeyValue(**fields)
