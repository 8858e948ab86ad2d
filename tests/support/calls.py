"""gRPC calls to one server."""

import sys
from collections import deque
from queue import SimpleQueue

import grpc

from kvstore.member.api.access import REQUESTS
from kvstore.pb import etcdserverpb_pb2 as pb

PUTS_AT_ONCE = 200
OPTIONS = [
    ("grpc.max_receive_message_length", -1),
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 100),
]


def reply_to(request):
    """The class of the responses to a class of requests, which is named like it."""
    return getattr(sys.modules[request.__module__], request.__name__.replace("Request", "Response"))


class Calls:
    """Errors that the server returns are raised as grpc.RpcError."""

    def __init__(self, endpoint, *options):
        self.channel = grpc.insecure_channel(endpoint, options=[*OPTIONS, *options])

    def close(self):
        self.channel.close()

    def __call__(self, path, request, reply=None, timeout_s=10.0, metadata=()):
        """path: that of a method; within etcdserverpb as in KV/Put. reply: its class, by default the one that is named
        like the request's."""
        metadata = (("client-api-version", "3.5"), *metadata)  # as etcd's client sends it
        return self.method("unary_unary", path, reply)(request, timeout=timeout_s, metadata=metadata)

    def stream(self, path, *requests, timeout_s=60.0, reply=None, **options):
        """Opens a two-way stream, and sends the requests. reply: the class of the responses."""
        return Stream(self.method("stream_stream", path, reply), requests, timeout=timeout_s, **options)

    def method(self, kind, path, reply=None):
        """Returns grpcio's callable. kind: such as unary_unary. reply: the class of the responses."""
        path = path if path.startswith("/") else f"/etcdserverpb.{path}"
        reply = reply or reply_to(REQUESTS[path])
        return getattr(self.channel, kind)(
            path,
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=reply.FromString,
        )

    # The calls that most tests make

    def put(self, key, value=b"", lease=0, timeout_s=10.0, **fields):
        request = pb.PutRequest(key=key, value=value, lease=lease, **fields)
        return self("KV/Put", request, timeout_s=timeout_s)

    def put_all(self, pairs, timeout_s=30.0):
        """Many at a time, in any order."""
        method = self.method("unary_unary", "KV/Put")
        under_way = deque()
        for key, value in pairs:
            if len(under_way) == PUTS_AT_ONCE:
                under_way.popleft().result()
            under_way.append(method.future(pb.PutRequest(key=key, value=value), timeout=timeout_s))
        for put in under_way:
            put.result()

    def range(self, key, timeout_s=10.0, **fields):
        return self("KV/Range", pb.RangeRequest(key=key, **fields), timeout_s=timeout_s)

    def everything(self, revision=0):
        return self.range(b"\0", range_end=b"\0", revision=revision)

    def delete(self, key, range_end=b""):
        return self("KV/DeleteRange", pb.DeleteRangeRequest(key=key, range_end=range_end))

    def compact(self, revision):
        return self("KV/Compact", pb.CompactionRequest(revision=revision, physical=True))

    def status(self):
        return self("Maintenance/Status", pb.StatusRequest(), timeout_s=2.0)

    def members(self):
        return self("Cluster/MemberList", pb.MemberListRequest()).members


class Stream:
    """A two-way stream that stays open until end()."""

    def __init__(self, method, requests, **options):
        self._requests = SimpleQueue()
        self.replies = method(iter(self._requests.get, None), **options)
        for request in requests:
            self._requests.put(request)

    def ask(self, request):
        """Sends a request, and returns the next reply."""
        self._requests.put(request)
        return next(self.replies)

    def end(self):
        self.replies.cancel()
        self._requests.put(None)
