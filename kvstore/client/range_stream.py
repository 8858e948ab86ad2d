"""A range of any size, which its server sends in pieces (etcd 3.7's RangeStream)."""

from __future__ import annotations

from kvstore.client.endpoints import Endpoint
from kvstore.client.errors import ClientError, repeatable
from kvstore.client.rpc.caller import Caller, summary
from kvstore.client.rpc.methods import RANGE_STREAM
from kvstore.pb import etcdserverpb_pb2 as pb


async def stream_range(caller: Caller, request: pb.RangeRequest) -> pb.RangeResponse:
    """The whole answer, as Range would give it. Begins anew at the next endpoint where one breaks off. timeout_s of
    the client's settings is for each piece. Raises Unimplemented with a server that is older."""
    failures: dict[Endpoint, ClientError] = {}
    waiting = caller.order()
    while waiting:
        endpoint = await caller.take(waiting)
        try:
            return await _stream_from(caller, endpoint, request)
        except ClientError as error:
            caller.note(endpoint, error)
            if not repeatable(error, write=False):
                raise
            failures[endpoint] = error
    raise summary(failures)


async def _stream_from(caller: Caller, endpoint: Endpoint, request: pb.RangeRequest) -> pb.RangeResponse:
    await caller.connect(endpoint, caller.settings.dial_timeout_s)
    stream = caller.open_server_stream(endpoint, RANGE_STREAM, request)
    whole = pb.RangeResponse()
    try:
        while (piece := await stream.next(caller.settings.timeout_s)) is not None:
            whole.MergeFrom(piece.range_response)
    finally:
        stream.cancel()
    return whole
