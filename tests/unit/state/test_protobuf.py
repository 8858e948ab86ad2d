"""The hand-written protobuf code agrees with the protobuf library, or declines to decode a message."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvstore.member.state.encoding.protobuf import last_varint, plain_get, plain_put, varint
from kvstore.pb.etcdserverpb_pb2 import PutRequest, RangeRequest
from kvstore.pb.mvccpb_pb2 import KeyValue

NUMBERS = [number for bits in range(1, 64) for number in ((1 << bits) - 1, 1 << bits)][:-1]


@pytest.mark.parametrize("number", [*NUMBERS, -1, -(1 << 63)])
def test_varints_equal_protobufs(number):
    encoded = varint(number)
    assert b"\x10" + encoded == KeyValue(create_revision=number).SerializeToString()
    assert last_varint(b"before" + encoded, 6) == (number if number > 0 else -1)
    assert last_varint(encoded + b"\x00", 0) == last_varint(encoded[:-1], 0) == -1, (
        "trailing or missing bytes"
    )


@given(
    st.binary(min_size=1, max_size=127),
    st.binary(min_size=1, max_size=300),
    st.just(0) | st.integers(0, (1 << 63) - 1),
)
@example(b"k" * 127, b"v" * 0x3FFF, 0)
@example(b"k", b"v" * 0x4000, 7)
@example(b"k", b"v" * 0x1F_FFFF, 0)
@example(b"k", b"v", 1)
def test_put_with_key_value_and_lease(key, value, lease):
    assert plain_put(PutRequest(key=key, value=value, lease=lease).SerializeToString()) == (key, value, lease)


@given(st.binary(max_size=40) | st.binary(max_size=8).map(lambda tail: b"\x0a\x01k\x12" + tail))
@example(b"\x0a\x01k\x12\x81")
@example(b"\x0a\x01k\x12\x81\x80\x01")
@example(b"\x0a\x01k\x12\x80\x00")
@example(b"\x0a\x01k\x0a\x01l\x12\x01v")
@example(b"\x0a\x01k\x12\x01v\x18")
@example(b"\x0a\x01k\x12\x01v\x18\x80\x00")
@example(b"\x0a\x01k\x12\x01v\x18" + b"\xff" * 9 + b"\x01")
def test_agrees_with_protobuf(data):
    decoded = plain_put(data)
    if decoded is not None:
        key, value, lease = decoded
        assert PutRequest.FromString(data) == PutRequest(key=key, value=value, lease=lease)


@given(st.binary(min_size=1, max_size=127), st.booleans())
@example(b"k" * 127, True)
def test_get_with_a_key(key, serializable):
    request = RangeRequest(key=key, serializable=serializable)
    assert plain_get(request.SerializeToString()) == (key, serializable)


UNSUPPORTED_REQUESTS = [
    PutRequest(),
    PutRequest(key=b"k"),
    PutRequest(value=b"v"),
    PutRequest(key=b"k" * 128, value=b"v"),
    PutRequest(key=b"k", value=b"v" * 0x20_0000),
    PutRequest(key=b"k", value=b"v", lease=-1),
    PutRequest(key=b"k", value=b"v", lease=1, prev_kv=True),
    PutRequest(key=b"k", value=b"v", prev_kv=True),
    PutRequest(key=b"k", value=b"v", ignore_lease=True),
    PutRequest(key=b"k", ignore_value=True),
    RangeRequest(),
    RangeRequest(range_end=b"k"),
    RangeRequest(key=b"k" * 128),
    RangeRequest(key=b"k", range_end=b"l"),
    RangeRequest(key=b"k", revision=1),
    RangeRequest(key=b"k" * 128, serializable=True),
    RangeRequest(key=b"k", count_only=True),
    RangeRequest(key=b"k", serializable=True, keys_only=True),
]


@pytest.mark.parametrize(
    "request_", UNSUPPORTED_REQUESTS, ids=lambda request: f"{request}"[:30].replace("\n", " ")
)
def test_other_requests_are_left_to_protobuf(request_):
    decode = plain_put if isinstance(request_, PutRequest) else plain_get
    assert decode(request_.SerializeToString()) is None


@given(st.binary(max_size=8).map(lambda tail: b"\x0a\x01k" + tail) | st.binary(max_size=12))
def test_plain_get_agrees_with_protobuf(payload):
    decoded = plain_get(payload)
    if decoded is not None:
        key, serializable = decoded
        assert RangeRequest.FromString(payload) == RangeRequest(key=key, serializable=serializable)
