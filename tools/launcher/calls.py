"""Sends gRPC requests to one server with grpcio, independently of kvstore's own client."""

import sys
from collections import deque
from collections.abc import Iterable, Sequence
from queue import SimpleQueue
from typing import Any

import grpc

from kvstore.member.api.access import REQUESTS
from kvstore.pb import etcdserverpb_pb2 as pb

CONCURRENT_PUTS = 200
CHANNEL_OPTIONS = [
    ("grpc.max_receive_message_length", -1),
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 100),
]

Metadata = Sequence[tuple[str, str]]


def response_class(request_class: type) -> Any:
    """Returns the response class whose name corresponds to a request class: PutResponse for PutRequest."""
    name = request_class.__name__.replace("Request", "Response")
    return getattr(sys.modules[request_class.__module__], name)


class Calls:
    """A plaintext channel to one server. Every method raises grpc.RpcError if the server returns an error.

    A `path` is the full path of a method, or a short one within etcdserverpb such as "KV/Put". `response` is the class
    of the response, and is needed only where response_class() cannot derive it.
    """

    def __init__(self, endpoint: str, *options: tuple[str, Any]) -> None:
        self.channel = grpc.insecure_channel(endpoint, options=[*CHANNEL_OPTIONS, *options])

    def close(self) -> None:
        self.channel.close()

    def __call__(
        self, path: str, request: Any, response: Any = None, timeout_s: float = 10.0, metadata: Metadata = ()
    ) -> Any:
        """Sends a unary request, and returns the response."""
        metadata = (("client-api-version", "3.5"), *metadata)  # etcd's client sends this too
        return self.method("unary_unary", path, response)(request, timeout=timeout_s, metadata=metadata)

    def stream(
        self, path: str, *requests: Any, timeout_s: float = 60.0, response: Any = None, **options: Any
    ) -> Stream:
        """Opens a bidirectional stream, and sends the requests."""
        return Stream(self.method("stream_stream", path, response), requests, timeout=timeout_s, **options)

    def method(self, kind: str, path: str, response: Any = None) -> Any:
        """Returns grpcio's callable for a method. `kind` names a method of grpc.Channel, such as "unary_unary"."""
        path = path if path.startswith("/") else f"/etcdserverpb.{path}"
        return getattr(self.channel, kind)(
            path,
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=(response or response_class(REQUESTS[path])).FromString,
        )

    def put(
        self, key: bytes, value: bytes = b"", lease: int = 0, timeout_s: float = 10.0, **fields: Any
    ) -> Any:
        request = pb.PutRequest(key=key, value=value, lease=lease, **fields)
        return self("KV/Put", request, timeout_s=timeout_s)

    def put_all(self, pairs: Iterable[tuple[bytes, bytes]], timeout_s: float = 30.0) -> None:
        """Writes key-value pairs concurrently, so in no particular order."""
        method = self.method("unary_unary", "KV/Put")
        in_flight: deque[Any] = deque()
        for key, value in pairs:
            if len(in_flight) == CONCURRENT_PUTS:
                in_flight.popleft().result()
            in_flight.append(method.future(pb.PutRequest(key=key, value=value), timeout=timeout_s))
        for put in in_flight:
            put.result()

    def range(self, key: bytes, timeout_s: float = 10.0, **fields: Any) -> Any:
        return self("KV/Range", pb.RangeRequest(key=key, **fields), timeout_s=timeout_s)

    def range_all(self, revision: int = 0) -> Any:
        """Reads all keys."""
        return self.range(b"\0", range_end=b"\0", revision=revision)

    def delete(self, key: bytes, range_end: bytes = b"") -> Any:
        return self("KV/DeleteRange", pb.DeleteRangeRequest(key=key, range_end=range_end))

    def compact(self, revision: int, timeout_s: float = 10.0) -> Any:
        return self("KV/Compact", pb.CompactionRequest(revision=revision, physical=True), timeout_s=timeout_s)

    def status(self, metadata: Metadata = ()) -> Any:
        return self("Maintenance/Status", pb.StatusRequest(), timeout_s=2.0, metadata=metadata)

    def members(self) -> Any:
        return self("Cluster/MemberList", pb.MemberListRequest()).members


class Stream:
    """A bidirectional stream that stays open until close(). `responses` is grpcio's iterator."""

    def __init__(self, method: Any, requests: Iterable[Any], **options: Any) -> None:
        self._requests: SimpleQueue[Any] = SimpleQueue()
        self.responses = method(iter(self._requests.get, None), **options)
        for request in requests:
            self._requests.put(request)

    def exchange(self, request: Any) -> Any:
        """Sends a request, and returns the next response."""
        self._requests.put(request)
        return next(self.responses)

    def close(self) -> None:
        self.responses.cancel()
        self._requests.put(None)
