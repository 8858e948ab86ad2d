"""Three members delete tens of thousands of keys in one revision, while another client writes."""

import asyncio

import pytest

from benchmarks.harness.raw_client import RawConnection
from benchmarks.harness.unary import PUT, TXN, group_in_txns, pipeline
from kvstore.pb import etcdserverpb_pb2 as pb
from tools.launcher.cluster import running_cluster

KEYS, LEASE = 50_000, 7
ALL = {"key": b"k/", "range_end": b"k0"}
CALLS = {
    "range": ("KV/DeleteRange", pb.DeleteRangeRequest(**ALL, prev_kv=True), pb.DeleteRangeResponse),
    "transaction": ("KV/Txn", pb.TxnRequest(success=[{"request_delete_range": ALL}]), pb.TxnResponse),
    "lease": ("Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=LEASE), pb.LeaseRevokeResponse),
}


@pytest.fixture(scope="module")
def cluster():
    with running_cluster(size=3) as running:
        yield running


@pytest.mark.deep
@pytest.mark.parametrize("name", CALLS)
async def test_writes_continue_until_the_deletion_is_applied(cluster, name):
    """The writes go to the range that is being deleted, so a range deletion must also remove the keys that were written
    at an earlier revision than its own."""
    follower = next(member for member in cluster.members if member is not cluster.leader())
    connection = await RawConnection.connect(follower.endpoint)
    lease = LEASE * (name == "lease")
    if lease:
        follower.calls("Lease/LeaseGrant", pb.LeaseGrantRequest(ID=lease, TTL=600))
    puts = (pb.PutRequest(key=b"k/%d" % number, value=b"v", lease=lease) for number in range(KEYS))
    await pipeline([connection], TXN, group_in_txns(puts, 100), 4)
    path, request, response_type = CALLS[name]
    deletion = asyncio.ensure_future(connection.ask("/etcdserverpb." + path, request.SerializeToString()))
    put_revisions = {}
    while not deletion.done():
        put = pb.PutRequest(key=b"k/%d" % (len(put_revisions) * 7919), value=b"v")
        response = pb.PutResponse.FromString(await connection.ask(PUT, put.SerializeToString()))
        put_revisions[put.key] = response.header.revision
    deleted_at = response_type.FromString(deletion.result()).header.revision
    connection.close()
    assert sum(revision < deleted_at for revision in put_revisions.values()) > 2
    remaining_keys = {key for key, revision in put_revisions.items() if revision > deleted_at or lease}
    for member in cluster.members:
        assert {kv.key for kv in member.calls.range(**ALL).kvs} == remaining_keys
    assert len(cluster.hashes()) == 1
    follower.calls.delete(**ALL)
