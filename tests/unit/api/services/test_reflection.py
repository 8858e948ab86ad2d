"""Tests the errors of grpc.reflection and how its streams end. tests/compat/conformance uses a real client."""

import pytest

from kvstore.member.api.services.health import HealthService
from kvstore.member.api.services.reflection import ReflectionService
from kvstore.pb import internal_pb2
from kvstore.pb.reflection_pb2 import ServerReflectionRequest, ServerReflectionResponse
from kvstore.rpc import Status, UnaryMethod
from tests.support.fakes import FakeCall

SERVICE = ReflectionService(
    {"/etcdserverpb.KV/Put": UnaryMethod(lambda call, data: None), **HealthService().methods()}
)


@pytest.mark.parametrize(
    ("asked", "status"),
    [
        ({"file_by_filename": internal_pb2.DESCRIPTOR.name}, Status.NOT_FOUND),  # defines no service
        ({"file_by_filename": "nothing.proto"}, Status.NOT_FOUND),
        ({"file_containing_symbol": internal_pb2.MemberRecord.DESCRIPTOR.full_name}, Status.NOT_FOUND),
        ({"file_containing_symbol": "etcdserverpb.KV.Nothing"}, Status.NOT_FOUND),
        ({"all_extension_numbers_of_type": "nothing.At.All"}, Status.NOT_FOUND),
        ({"file_containing_extension": {"containing_type": "etcdserverpb.PutRequest"}}, Status.NOT_FOUND),
        ({}, Status.INVALID_ARGUMENT),
    ],
)
def test_refusals(asked, status):
    reply = SERVICE.answer(ServerReflectionRequest(host="h", **asked))
    assert reply.error_response.error_code == status and reply.error_response.error_message
    assert reply.valid_host == reply.original_request.host == "h"


def test_a_stream_ends_when_the_client_closes_it_or_stops_reading():
    for method in SERVICE.methods().values():
        reading_call, stalled_call = FakeCall(), FakeCall()
        stalled_call.buffered_bytes = 1 << 30
        for call in (reading_call, stalled_call):
            stream = method.opener(call)
            stream.message(ServerReflectionRequest(list_services="").SerializeToString())
            stream.half_closed()
        (reply,) = map(ServerReflectionResponse.FromString, reading_call.sent)
        assert reply.HasField("list_services_response") and reading_call.ended == (Status.OK, "")
        assert stalled_call.ended[0] == Status.RESOURCE_EXHAUSTED and not stalled_call.sent
