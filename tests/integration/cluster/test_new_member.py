"""A member serves no requests before it has the cluster's data."""

import json
import urllib.request

import grpc
import pytest

from kvstore.pb import etcdserverpb_pb2 as pb
from tools.launcher.cluster import QUICK_ELECTIONS, new_member
from tools.launcher.waiting import wait_for

WAIT_S = 0.3


def http(member, path, body=None, timeout_s=WAIT_S):
    data = None if body is None else json.dumps(body).encode()
    with urllib.request.urlopen(f"http://{member.endpoint}{path}", data, timeout_s) as response:
        return response.read()


def assert_serves_only_probes(member):
    def is_alive():
        try:
            return http(member, "/livez")
        except OSError:
            return False

    wait_for(is_alive, "the liveness probe succeeds")
    assert b"etcd_server_has_leader 0" in http(member, "/metrics", timeout_s=10)
    watch = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k"))
    stream = member.calls.stream("Watch/Watch", watch, timeout_s=WAIT_S)
    for request in (
        lambda: next(stream.responses),
        lambda: member.calls.range(b"k", serializable=True, timeout_s=WAIT_S),
    ):
        with pytest.raises(grpc.RpcError):
            request()
    stream.close()
    assert "etcdserver: no leader" in wait_for(member.status, "Status reports the missing leader").errors
    with pytest.raises(OSError):
        http(member, "/v3/kv/range", {"key": "aw==", "serializable": True})


@pytest.mark.slow
def test_a_member_that_starts_late_waits_for_the_data_and_then_needs_no_quorum(tmp_path):
    members = first, second, late_member = [new_member(name, tmp_path, QUICK_ELECTIONS) for name in "abc"]
    try:
        for member in members:
            member.set_flag("initial-cluster", ",".join(f"{peer.name}={peer.peer_url}" for peer in members))
        first.start()
        second.serve()
        second.calls.put(b"k", b"v")
        first.kill()
        second.kill()

        late_member.start()
        assert_serves_only_probes(late_member)
        late_member.close()
        late_member.start()  # it has a log now, but still no data
        assert_serves_only_probes(late_member)

        request = pb.RangeRequest(key=b"k", serializable=True)
        pending_read = late_member.calls.method("unary_unary", "KV/Range").future(request, timeout=30)
        second.start()
        assert [kv.value for kv in pending_read.result().kvs] == [b"v"]

        wait_for(lambda: late_member.has_logged("ready to serve client requests"), "the member is ready")
        second.kill()
        late_member.stop()
        late_member.start()
        wait_for(late_member.status, "the member has started")
        assert [kv.value for kv in late_member.calls.range(b"k", serializable=True).kvs] == [b"v"]
    finally:
        for member in members:
            member.close()
