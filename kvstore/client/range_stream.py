"""Reads a range of any size, which the server streams in chunks (RangeStream, added in etcd 3.7)."""

from kvstore.client.endpoints import Endpoint
from kvstore.client.errors import ClientError, repeatable
from kvstore.client.rpc.caller import Caller, summary
from kvstore.client.rpc.methods import RANGE_STREAM
from kvstore.pb import etcdserverpb_pb2 as pb


async def stream_range(caller: Caller, request: pb.RangeRequest) -> pb.RangeResponse:
    """Returns the complete response, as Range would. If the stream breaks, the read restarts on the next endpoint. The
    client's `timeout_s` applies to each chunk. Raises Unimplemented if the server is too old."""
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
    response = pb.RangeResponse()
    try:
        while (chunk := await stream.next(caller.settings.timeout_s)) is not None:
            response.MergeFrom(chunk.range_response)
    finally:
        stream.cancel()
    return response
