"""The gateway's tables: which methods are streams, and HTTP statuses. tests/compat/released checks all paths."""

from kvstore.member.http.paths import bindings
from kvstore.member.http.status import HTTP_STATUS, http_status
from kvstore.rpc import Status


def test_streaming_methods():
    streams = {binding.method: (binding.client_streams, binding.server_streams) for binding in bindings()}
    assert {method: directions for method, directions in streams.items() if any(directions)} == {
        "/etcdserverpb.Watch/Watch": (True, True),
        "/etcdserverpb.Lease/LeaseKeepAlive": (True, True),
        "/etcdserverpb.Maintenance/Snapshot": (False, True),
        "/v3electionpb.Election/Observe": (False, True),
        "/kvstore.v1.Overview/Watch": (False, True),
    }


def test_http_statuses():
    assert set(HTTP_STATUS) == set(Status)
    assert [http_status(code) for code in (0, 3, 5, 9, 11, 16, 14, 99, -1)] == [
        *(200, 400, 404, 400, 400, 401, 503, 500, 500),
    ]
