"""Tests the conversion between protobuf messages and etcd's JSON format, including cases that protobuf's json_format
would accept wrongly.
"""

import base64
import itertools
import json

import pytest
from google.protobuf import json_format
from hypothesis import given
from hypothesis import strategies as st

from kvstore.member.http import json_mapping
from kvstore.member.http.json_mapping import BadRequest, parse, reply_json, to_message
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.mvccpb_pb2 import Event, KeyValue


def to_json(message):
    return b"".join(reply_json(type(message), [message.SerializeToString()])).decode()


ORDER = {"sort_order": pb.RangeRequest.DESCEND}


@pytest.mark.parametrize(
    ("text", "fields"),
    [
        *((text, {}) for text in ("", "  \n", "{}", "null", '{"key":null}', '{"bogus":[1,{"key":2}]}')),
        *((text, {"key": b"a"}) for text in ('{"key":"YQ=="} trailing', '{"key":"YQ=="}{"key":"Yg=="}')),
        (
            '{"KEY":"YQ==","range_end":"Yg==","rangeEnd":"Yg==","countOnly":true}',
            {"range_end": b"b", "count_only": True},
        ),
        # The standard and the URL-safe base64 alphabet, with and without padding.
        *((f'{{"key":"{text}"}}', {"key": b"\xfb\xff"}) for text in ("+/8=", "-_8=", "+/8", "-_8")),
        # Ruby's encode64, Python's encodebytes and the base64 command produce line breaks.
        *((json.dumps({"key": text}), {"key": b"AAA"}) for text in ("QUFB\n", "QU\r\nFB", "QUFB\r\n\r\n")),
        *(
            (f'{{"limit":{text}}}', {"limit": 7})
            for text in ("7", '"7"', "7.0", "7e0", '"7.0"', '"70e-1"', '" 7\\n"')
        ),
        *((f'{{"sort_order":{text}}}', ORDER) for text in ('"DESCEND"', "2", "2.0")),
        ('{"sort_order":17}', {"sort_order": 17}),
    ],
)
def test_spellings_of_a_request(text, fields):
    assert to_message(parse(text.encode()), pb.RangeRequest) == pb.RangeRequest(**fields)


INVALID_RANGES = (
    ('{"key":"Zm9', "invalid JSON at character 7"),
    ("[]", "it must be a JSON object, not an array"),
    ('"x"', "it must be a JSON object, not a string"),
    ("NaN", "NaN is not a JSON value"),
    ("[" * 100_000, "nested too deeply"),
    ("9" * 10_000, "invalid JSON"),
    ("\udcff", "not UTF-8 at byte 0"),
    ('{"key":"!!!"}', "key must be base64"),
    ('{"key":"YQ="}', "key must be base64"),
    ('{"key":"Y"}', "key must be base64"),
    ('{"key":"YQ==YQ=="}', "key must be base64"),
    ('{"key":5}', "key must be a base64 string, not a number"),
    ('{"limit":true}', "limit must be an integer, not a boolean"),
    ('{"limit":1.5}', "limit must be an integer, not 1.5"),
    ('{"limit":"1_000"}', "limit must be an integer"),
    ('{"limit":"1.5"}', "limit must be an integer"),
    ('{"limit":"1e99999999999"}', "limit must be an integer"),
    ('{"limit":"1e99"}', "out of range"),
    ('{"key":"QU FB"}', "key must be base64"),
    ('{"limit":""}', "limit must be an integer"),
    ('{"limit":99999999999999999999}', "out of range"),
    ('{"sort_order":"descend"}', "sort_order must be one of NONE, ASCEND, DESCEND"),
    ('{"sort_order":"1"}', "sort_order must be one of"),
    (r'{"sort_order":"\ud800"}', "sort_order must be one of"),
    ('{"sort_order":true}', "sort_order must be a name or a number"),
    ('{"serializable":"true"}', "serializable must be true or false, not a string"),
)
INVALID_TXNS = (
    ('{"compare":{"key":""}}', "compare must be a JSON array, not an object"),
    ('{"compare":[null]}', r"compare\[0\] must be a JSON object, not null"),
    ('{"compare":["abc"]}', r"compare\[0\] must be a JSON object, not a string"),
    ('{"compare":[{},{"version":1,"createRevision":4}]}', r"compare\[1\] can have only one of version and"),
    ('{"success":[{"request_put":{"key":5}}]}', r"success\[0\].request_put.key must be a base64 string"),
    ('{"success":[{"request_txn":' * 60 + "{}" + "}]}" * 60, "nested too deeply"),
)


@pytest.mark.parametrize(
    ("kind", "text", "problem"),
    [
        *((pb.TxnRequest, *row) for row in INVALID_TXNS),
        (pb.MemberAddRequest, '{"peerURLs":[5]}', r"peerURLs\[0\] must be a string, not a number"),
        *((pb.RangeRequest, *row) for row in INVALID_RANGES),
    ],
)
def test_errors(kind, text, problem):
    with pytest.raises(BadRequest, match=problem):
        to_message(parse(text.encode("utf-8", "surrogateescape")), kind)


def test_responses_in_etcds_spelling():
    """A field that is set to an empty message appears in the output."""
    header = pb.ResponseHeader(cluster_id=(1 << 64) - 1, revision=7, raft_term=2)
    event = Event(type=Event.DELETE, kv=KeyValue(key=b"\xfb\xff", mod_revision=7))
    reply = pb.WatchResponse(header=header, watch_id=-1, events=[event, Event(kv=KeyValue(key="é".encode()))])
    assert to_json(reply) == (
        '{"header":{"cluster_id":"18446744073709551615","revision":"7","raft_term":"2"},"watch_id":"-1",'
        '"events":[{"type":"DELETE","kv":{"key":"+/8=","mod_revision":"7"}},{"kv":{"key":"w6k="}}]}'
    )
    assert to_json(pb.PutResponse(header={})) == '{"header":{}}'


@given(st.binary(max_size=40), st.binary(max_size=40), st.integers(-(1 << 63), (1 << 63) - 1), st.booleans())
def test_round_trip(key, value, lease, flag):
    request = pb.PutRequest(key=key, value=value, lease=lease, prev_kv=flag)
    assert to_message(parse(to_json(request).encode()), pb.PutRequest) == request


@given(st.text(max_size=12))
def test_bytes_fields_are_decoded_completely_or_refused(text):
    """b64decode would skip invalid characters."""
    try:
        request = to_message({"key": text}, pb.RangeRequest)
    except BadRequest:
        return
    standard = base64.b64encode(request.key).decode().rstrip("=")
    assert standard == text.replace("-", "+").replace("_", "/").rstrip("=") or len(text.rstrip("=")) % 4


@given(st.data(), st.integers(0, 5), st.integers(1, 40))
def test_large_replies_are_converted_in_pieces(data, count, piece_bytes):
    header = pb.ResponseHeader(cluster_id=1 << 60, revision=7)
    kvs = [KeyValue(key=b"k%d" % number, value=b"v" * number, version=1) for number in range(count)]
    range_response = pb.RangeResponse(header=header, kvs=kvs, more=count > 2, count=count * 1000)
    leases = pb.LeaseTimeToLiveResponse(header=header, ID=-1, TTL=9, keys=[kv.key for kv in kvs])
    nested = pb.TxnResponse(succeeded=True, responses=[pb.ResponseOp(response_range=range_response)] * count)
    for message in (range_response, leases, nested, pb.RangeResponse()):
        encoded = message.SerializeToString()
        split_points = sorted(data.draw(st.lists(st.integers(0, len(encoded)), max_size=4)))
        parts = [encoded[start:end] for start, end in itertools.pairwise([0, *split_points, len(encoded)])]
        with pytest.MonkeyPatch.context() as patched:
            patched.setattr(json_mapping, "PIECE_BYTES", piece_bytes)
            patched.setattr(json_mapping, "WHOLE_BYTES_MAX", data.draw(st.integers(0, 60)))
            patched.setattr(json_mapping, "BASE64_BYTES", 3)
            pieces = list(reply_json(type(message), parts))
        expected = json_format.MessageToDict(message, preserving_proto_field_name=True)
        assert json.loads(b"".join(pieces)) == expected


def test_a_range_within_a_transaction_is_converted_in_pieces():
    kvs = [KeyValue(key=b"k%d" % number, value=b"v" * 50, version=1) for number in range(2_000)]
    reply = pb.TxnResponse(responses=[pb.ResponseOp(response_range=pb.RangeResponse(kvs=kvs, count=2_000))])
    pieces = list(reply_json(pb.TxnResponse, [reply.SerializeToString()]))
    assert max(map(len, pieces)) < 2 * json_mapping.WHOLE_BYTES_MAX
    assert json.loads(b"".join(pieces)) == json_format.MessageToDict(reply, preserving_proto_field_name=True)
