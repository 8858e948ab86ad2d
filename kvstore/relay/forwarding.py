"""Forwards RPCs to the cluster. Messages are decoded only if --namespace has to rewrite their keys.

A read that gets no response is retried on another member. Any other RPC is retried only if the first member certainly
did not process it.
"""

import asyncio
import contextlib
from functools import partial
from typing import Any, Final, Self, cast

from google.protobuf.message import DecodeError

from kvstore.client import ClientError
from kvstore.client.errors import ConnectionLost
from kvstore.client.rpc.methods import ANNOUNCE, Method
from kvstore.client.transport.stream import Stream
from kvstore.pb.readiness_pb2 import AnnounceResponse
from kvstore.relay.failover import LATE_S, ResponseTimer
from kvstore.relay.namespace import METHODS, Namespace
from kvstore.relay.upstream import (
    Upstream,
    as_client_error,
    forwarded_metadata,
    open_stream,
    requires_leader,
    token_of,
)
from kvstore.rpc import Status, StreamCall, StreamMethod, UnaryCall, UnaryMethod

READS: Final = frozenset(  # unary methods that change nothing
    (
        "/etcdserverpb.KV/Range",
        "/etcdserverpb.Lease/LeaseTimeToLive",
        "/etcdserverpb.Lease/LeaseLeases",
        "/etcdserverpb.Cluster/MemberList",
        "/etcdserverpb.Maintenance/Status",
        "/etcdserverpb.Maintenance/Hash",
        "/etcdserverpb.Maintenance/HashKV",
        "/etcdserverpb.Auth/AuthStatus",
        "/etcdserverpb.Auth/UserGet",
        "/etcdserverpb.Auth/UserList",
        "/etcdserverpb.Auth/RoleGet",
        "/etcdserverpb.Auth/RoleList",
        "/kvstore.v1.Quota/Get",
        "/kvstore.v1.Quota/List",
        "/kvstore.v1.Changes/List",
        "/kvstore.v1.Changes/Versions",
    )
)
READ_TIMEOUT_S: Final = 30.0  # for reads without a deadline
WRITE_TIMEOUT_S: Final = 86_400.0  # for writes without a deadline; Lock and Campaign may wait for hours
# The seconds for an announcer to reconnect, before the end of its old stream removes the instance.
HANDOVER_S: Final = 5.0
BUFFER_BYTES_MAX: Final = 4 << 20  # unsent bytes per client, above which reading from the cluster pauses


class Encoded(bytes):
    """An encoded message, with the two methods of protobuf messages that kvstore.client calls."""

    def SerializeToString(self) -> bytes:
        return self

    @classmethod
    def FromString(cls, data: bytes) -> Self:
        return cls(data)


def method_of(path: str) -> Method[Any, Any]:
    """Returns a Method for this gRPC path whose requests and responses stay encoded."""
    return Method(path, cast(Any, Encoded), cast(Any, Encoded))


class Forwarder:
    """Creates the handlers of all methods that the proxy forwards to the cluster."""

    def __init__(self, upstream: Upstream, namespace: Namespace) -> None:
        self._upstream = upstream
        self._namespace = namespace
        self._tasks: set[asyncio.Task[None]] = set()

    def method(self, path: str) -> UnaryMethod | StreamMethod:
        """Returns the handler that forwards the RPCs of this method."""
        if METHODS[path].client_streaming or METHODS[path].server_streaming:
            kind = AnnounceStream if path == ANNOUNCE.path else ForwardedStream
            return StreamMethod(lambda call: kind(self._upstream, path, call, self._namespace))
        return self.unary(path)

    def unary(self, path: str) -> UnaryMethod:
        method, is_read = method_of(path), path in READS

        def handler(call: UnaryCall, request: bytes) -> None:
            try:
                request = self._namespace.request(path, request)
            except DecodeError as error:
                call.fail(Status.INTERNAL, f"grpc: error unmarshalling request: {error}")
                return
            task = asyncio.get_running_loop().create_task(self._forward(call, method, request, is_read))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
            call.when_cancelled(partial(_cancel, task))

        return UnaryMethod(handler)

    async def _forward(
        self, call: UnaryCall, method: Method[Any, Any], request: bytes, is_read: bool
    ) -> None:
        caller, clock = self._upstream.default.caller, asyncio.get_running_loop().time
        timeout_s = READ_TIMEOUT_S if is_read else WRITE_TIMEOUT_S
        if call.deadline is not None:
            timeout_s = call.deadline - clock()
        message, metadata = cast(Any, Encoded(request)), forwarded_metadata(call.metadata)
        # The timer outlasts a canceled RPC, because a client may give up on a hung member before LATE_S.
        late_timer = asyncio.get_running_loop().call_later(LATE_S, self._upstream.failover.suspect)
        try:
            if is_read:
                response = await caller.read(
                    method,
                    message,
                    leader=requires_leader(call.metadata),
                    timeout_s=timeout_s,
                    metadata=metadata,
                )
            else:
                response = await caller.write(method, message, timeout_s=timeout_s, metadata=metadata)
            response = self._namespace.response(method.path, response)
        except Exception as error:
            client_error = as_client_error(error)
            code = client_error.code
            if not (client_error.definite or (call.deadline is not None and clock() >= call.deadline)):
                # The write may have been applied. Before its own deadline, etcd's Go client would retry after CANCELLED
                # or DEADLINE_EXCEEDED and could write twice, so those codes are replaced.
                code = Status.UNAVAILABLE if code in (Status.CANCELLED, Status.DEADLINE_EXCEEDED) else code
            call.fail(code, client_error.message)
        else:
            call.reply(response)
            self._upstream.tokens.used(token_of(call.metadata))
        late_timer.cancel()


class ForwardedStream:
    """One forwarded stream. If the stream to the member breaks, the client's stream fails too, because only the client
    knows how to resume."""

    def __init__(self, upstream: Upstream, path: str, call: StreamCall, namespace: Namespace) -> None:
        self._client = upstream.default
        self._path = path
        self._namespace = namespace
        self._method = method_of(path)
        self._call = call
        self._stream: Stream[Any, Any] | None = None
        self._unsent: list[bytes] = []  # the client's messages, until a member has accepted the stream
        self._is_half_closed = False
        self._drained = asyncio.Event()
        self._task = asyncio.get_running_loop().create_task(self._run())

    async def _run(self) -> None:
        try:
            metadata = self._call.metadata
            self._stream = stream = await open_stream(
                self._client, self._method, forwarded_metadata(metadata), requires_leader(metadata)
            )
            for message in self._unsent:
                self._put(stream, message)
            if self._is_half_closed:
                stream.half_close()
            self._unsent.clear()
            while (response := await stream.next(None)) is not None:
                while self._call.buffered_bytes > BUFFER_BYTES_MAX:
                    self._drained.clear()
                    await self._drained.wait()
                self._respond(response)
        except Exception as error:
            client_error = as_client_error(error)
            if self._stream is not None and client_error.elsewhere:
                self._client.caller.note(self._stream.endpoint, client_error)
            self._call.finish(client_error.code, client_error.message)
        else:
            self._call.finish()

    def message(self, data: bytes) -> None:
        try:
            data = self._namespace.request(self._path, data)
        except DecodeError as error:
            self.cancelled()
            self._call.finish(Status.INTERNAL, f"grpc: error unmarshalling request: {error}")
            return
        if self._stream is None:
            self._unsent.append(data)
            return
        with contextlib.suppress(ClientError):  # the reading side reports how the stream ended
            self._put(self._stream, data)

    def _put(self, stream: Stream[Any, Any], request: bytes) -> None:
        stream.put(Encoded(request))

    def _respond(self, response: bytes) -> None:
        self._call.send(self._namespace.response(self._path, response))

    def half_closed(self) -> None:
        self._is_half_closed = True
        if self._stream is not None:
            self._stream.half_close()

    def cancelled(self) -> None:
        if self._stream is not None:
            self._stream.cancel()
        self._task.cancel()

    def drained(self) -> None:
        self._drained.set()


class AnnounceStream(ForwardedStream):
    """An announcer's stream, which fails if its member has failed, so that the announcer reconnects within its TTL."""

    def __init__(self, upstream: Upstream, path: str, call: StreamCall, namespace: Namespace) -> None:
        super().__init__(upstream, path, call, namespace)
        self._late_s = LATE_S
        self._timer = ResponseTimer(upstream.failover, self._leave)
        self._task.add_done_callback(lambda _: self._timer.stop())

    def _put(self, stream: Stream[Any, Any], request: bytes) -> None:
        super()._put(stream, request)
        self._timer.start(stream, self._late_s)

    def _respond(self, response: bytes) -> None:
        super()._respond(response)
        self._timer.responded(self._stream)
        # An announcer without a proxy also waits for a sixth of its TTL.
        self._late_s = AnnounceResponse.FromString(response).ttl_ms / 6000 or self._late_s

    async def _leave(self, stream: Stream[Any, Any]) -> None:
        error = ConnectionLost(f"kvstore: the member at {stream.endpoint.name} does not respond")
        self._client.caller.note(stream.endpoint, stream.blame(error))
        self._stream = None
        self._task.cancel()
        self._call.finish(error.code, error.message)
        asyncio.get_running_loop().call_later(HANDOVER_S, stream.cancel)


def _cancel(task: asyncio.Task[None]) -> None:
    task.cancel()
