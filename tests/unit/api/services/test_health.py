"""grpc.health.v1.Health."""

import pytest

from kvstore.member.api.services.health import HealthService
from kvstore.pb.health_pb2 import HealthCheckRequest, HealthCheckResponse
from kvstore.rpc import Status, UnaryMethod
from tests.support.fakes import FakeCall

CHECK, WATCH = "/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch"
FOR_SERVER, FOR_SERVICE = (
    HealthCheckRequest().SerializeToString(),
    HealthCheckRequest(service="x").SerializeToString(),
)


@pytest.mark.parametrize(
    ("path", "request_", "answered", "ended"),
    [
        (CHECK, FOR_SERVER, [HealthCheckResponse.SERVING], Status.OK),
        (CHECK, FOR_SERVICE, [], Status.NOT_FOUND),  # only the whole server has a status
        (WATCH, FOR_SERVER, [HealthCheckResponse.SERVING], None),  # the stream stays open
        (WATCH, FOR_SERVICE, [HealthCheckResponse.SERVICE_UNKNOWN], None),
        (CHECK, b"\xff", [], Status.INTERNAL),
        (WATCH, b"\xff", [], Status.INTERNAL),
    ],
)
def test_health(api, path, request_, answered, ended):
    method = api.guard.wrap(HealthService().methods())[path]
    call = FakeCall()
    if isinstance(method, UnaryMethod):
        method.handler(call, request_)
    else:
        method.opener(call).message(request_)
    assert [HealthCheckResponse.FromString(message).status for message in call.sent] == answered
    assert (call.ended and call.ended[0]) == ended
