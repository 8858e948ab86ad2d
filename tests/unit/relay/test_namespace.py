"""kvstore/relay/namespace.py: clients see the keys below a prefix, and never the prefix."""

import pytest

from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.changes_pb2 import (
    ChangesListRequest,
    ChangesListResponse,
    ChangesVersionsRequest,
    ChangesVersionsResponse,
)
from kvstore.pb.etcdserverpb_pb2 import RangeStreamResponse
from kvstore.pb.readiness_pb2 import AnnounceRequest, Hint, HintsRequest
from kvstore.pb.v3electionpb_pb2 import CampaignRequest, CampaignResponse, ProclaimRequest
from kvstore.pb.v3lockpb_pb2 import LockRequest, LockResponse
from kvstore.relay.namespace import Namespace

NAMESPACE = Namespace(b"a/")
RANGE, RANGE_STREAM, PUT = (f"/etcdserverpb.KV/{name}" for name in ("Range", "RangeStream", "Put"))
DELETE, TXN = "/etcdserverpb.KV/DeleteRange", "/etcdserverpb.KV/Txn"
TIME_TO_LIVE, HINTS = "/etcdserverpb.Lease/LeaseTimeToLive", "/kvstore.v1.Readiness/Hints"
CHANGES, VERSIONS = "/kvstore.v1.Changes/List", "/kvstore.v1.Changes/Versions"


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ((b"k", b""), (b"a/k", b"")),
        ((b"k", b"l"), (b"a/k", b"a/l")),
        ((b"k", b"\0"), (b"a/k", b"a0")),
        ((b"\0", b"\0"), (b"a/\0", b"a0")),
    ],
)
def test_a_range_stays_below_the_prefix(given, expected):
    assert NAMESPACE.range(*given) == expected
    assert Namespace(b"").range(*given) == given


def to_cluster(path, message):
    """Returns the request as the cluster receives it."""
    return type(message).FromString(NAMESPACE.request(path, message.SerializeToString()))


def to_client(path, message):
    """Returns the response as the client receives it."""
    return type(message).FromString(NAMESPACE.response(path, message.SerializeToString()))


def test_every_key_of_a_transaction_gets_the_prefix():
    inner = pb.TxnRequest(success=[pb.RequestOp(request_put=pb.PutRequest(key=b"deep"))])
    txn = pb.TxnRequest(
        compare=[pb.Compare(key=b"c")],
        success=[
            pb.RequestOp(request_range=pb.RangeRequest(key=b"r", range_end=b"s")),
            pb.RequestOp(request_txn=inner),
        ],
        failure=[pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=b"d"))],
    )
    prefixed = to_cluster(TXN, txn)
    assert prefixed.compare[0].key == b"a/c"
    assert (prefixed.success[0].request_range.key, prefixed.success[0].request_range.range_end) == (
        b"a/r",
        b"a/s",
    )
    assert prefixed.success[1].request_txn.success[0].request_put.key == b"a/deep"
    assert prefixed.failure[0].request_delete_range.key == b"a/d"


def test_the_prefix_is_removed_from_responses():
    kv = {"key": b"a/k", "value": b"v"}
    response = pb.TxnResponse(
        responses=[
            pb.ResponseOp(response_range=pb.RangeResponse(kvs=[kv])),
            pb.ResponseOp(response_put=pb.PutResponse(prev_kv=kv)),
            pb.ResponseOp(response_delete_range=pb.DeleteRangeResponse(prev_kvs=[kv])),
        ]
    )
    range_result, put, delete_result = to_client(TXN, response).responses
    assert range_result.response_range.kvs[0].key == b"k"
    assert put.response_put.prev_kv.key == b"k"
    assert delete_result.response_delete_range.prev_kvs[0].key == b"k"
    assert to_client(TIME_TO_LIVE, pb.LeaseTimeToLiveResponse(keys=[b"a/k", b"other"])).keys == [b"k"]


def test_a_missing_key_stays_missing():
    """The cluster rejects an empty key. Adding the prefix would make the request valid."""
    for path in (RANGE, RANGE_STREAM, PUT, DELETE):
        assert NAMESPACE.request(path, b"") == b""
    txn = pb.TxnRequest(success=[pb.RequestOp(request_put=pb.PutRequest(value=b"v"))]).SerializeToString()
    assert NAMESPACE.request(TXN, txn) == txn


def test_locks_elections_and_announcements_are_below_the_prefix():
    assert to_cluster("/v3lockpb.Lock/Lock", LockRequest(name=b"l", lease=7)) == LockRequest(
        name=b"a/l", lease=7
    )
    assert to_client("/v3lockpb.Lock/Lock", LockResponse(key=b"a/l/7")) == LockResponse(key=b"l/7")
    leader = {"name": b"e", "key": b"e/7", "rev": 3, "lease": 7}
    prefixed = {**leader, "name": b"a/e", "key": b"a/e/7"}
    assert to_cluster("/v3electionpb.Election/Campaign", CampaignRequest(name=b"e")).name == b"a/e"
    assert (
        to_client("/v3electionpb.Election/Campaign", CampaignResponse(leader=prefixed)).leader.key == b"e/7"
    )
    proclaim_request = to_cluster(
        "/v3electionpb.Election/Proclaim", ProclaimRequest(leader=leader, value=b"v")
    )
    assert proclaim_request == ProclaimRequest(leader=prefixed, value=b"v")
    announce = to_cluster("/kvstore.v1.Readiness/Announce", AnnounceRequest(announce={"key": b"s"}))
    assert announce.announce.key == b"a/s"
    keep_alive = AnnounceRequest(keep_alive={})
    assert to_cluster("/kvstore.v1.Readiness/Announce", keep_alive) == keep_alive
    assert to_cluster(HINTS, HintsRequest(key=b"s", range_end=b"t")) == HintsRequest(
        key=b"a/s", range_end=b"a/t"
    )
    part = RangeStreamResponse(range_response={"kvs": [{"key": b"a/k"}]})
    assert to_client(RANGE_STREAM, part).range_response.kvs[0].key == b"k"
    assert to_client(HINTS, Hint(key=b"a/s", value=b"v")) == Hint(key=b"s", value=b"v")
    list_request = ChangesListRequest(key=b"s", range_end=b"\0")
    assert to_cluster(CHANGES, list_request) == ChangesListRequest(key=b"a/s", range_end=b"a0")
    assert to_cluster(VERSIONS, ChangesVersionsRequest(key=b"s")).key == b"a/s"
    assert to_client(CHANGES, ChangesListResponse(changes=[{"key": b"a/k"}])).changes[0].key == b"k"
    version = {"change": {"key": b"a/k"}, "kv": {"key": b"a/k"}}
    (client_version,) = to_client(VERSIONS, ChangesVersionsResponse(versions=[version])).versions
    assert (client_version.change.key, client_version.kv.key) == (b"k", b"k")


def test_permissions_and_quotas_are_not_prefixed():
    for path in ("/etcdserverpb.Auth/RoleGrantPermission", "/kvstore.v1.Quota/Get"):
        assert NAMESPACE.request(path, b"unread") == NAMESPACE.response(path, b"unread") == b"unread"
