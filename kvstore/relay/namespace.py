"""Implements --namespace: the gRPC proxy's clients see only the keys under a prefix, without that prefix. Pure."""

from collections.abc import Iterator
from typing import Any, Final

from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from kvstore.client.requests import prefix_end
from kvstore.client.rpc.methods import LEASE_TIME_TO_LIVE
from kvstore.pb import changes_pb2, etcdserverpb_pb2, quota_pb2, readiness_pb2, v3electionpb_pb2, v3lockpb_pb2

METHODS: Final[dict[str, MethodDescriptor]] = {
    f"/{service.full_name}/{method.name}": method
    for module in (
        *(etcdserverpb_pb2, v3lockpb_pb2, v3electionpb_pb2),
        *(readiness_pb2, quota_pb2, changes_pb2),
    )
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
"""The methods that the proxy serves, by path."""
_UNPREFIXED_SERVICES: Final = ("/etcdserverpb.Auth/", "/kvstore.v1.Quota/")
"""Services whose keys are not rewritten. Permissions and quotas are cluster-wide, so administrators see full keys."""
_KEY_FIELDS: Final = ("key", "name")
"""The bytes fields that hold keys. The name of a lock or election is a key prefix."""


class Namespace:
    """request() adds the prefix to the keys of a request, response() removes it from those of a response."""

    def __init__(self, prefix: bytes) -> None:
        """If `prefix` is empty, there is no namespace and messages are not changed."""
        self.prefix = prefix

    def range(self, key: bytes, range_end: bytes) -> tuple[bytes, bytes]:
        """Translates a client's (key, range_end) to the range in the cluster. An open-ended range stops at the
        namespace's end.
        """
        if not self.prefix:
            return key, range_end
        if range_end == b"\0":
            return self.prefix + key, prefix_end(self.prefix)
        return self.prefix + key, self.prefix + range_end if range_end else b""

    def strip(self, key: bytes) -> bytes:
        return key[len(self.prefix) :]

    def request(self, path: str, data: bytes) -> bytes:
        """Adds the prefix to the keys in a request of the gRPC method `path`. A missing key stays missing, so that the
        cluster rejects the request. Raises DecodeError."""
        if not self.prefix or path.startswith(_UNPREFIXED_SERVICES):
            return data
        request = GetMessageClass(METHODS[path].input_type).FromString(data)
        for message, name in _keys(request):
            if hasattr(message, "range_end"):
                message.key, message.range_end = self.range(message.key, message.range_end)
            else:
                setattr(message, name, self.prefix + getattr(message, name))
        return request.SerializeToString()

    def response(self, path: str, data: bytes) -> bytes:
        if not self.prefix or path.startswith(_UNPREFIXED_SERVICES):
            return data
        response: Any = GetMessageClass(METHODS[path].output_type).FromString(data)
        for message, name in _keys(response):
            setattr(message, name, self.strip(getattr(message, name)))
        if path == LEASE_TIME_TO_LIVE.path:
            response.keys[:] = [self.strip(key) for key in response.keys if key.startswith(self.prefix)]
        return response.SerializeToString()  # type: ignore[no-any-return]


def _keys(message: Message) -> Iterator[tuple[Any, str]]:
    """Yields (containing message, field name) for each key in the message and in its nested messages."""
    for field, value in message.ListFields():
        if field.message_type is not None:
            for inner in (value,) if isinstance(value, Message) else value:
                yield from _keys(inner)
        elif field.name in _KEY_FIELDS and field.type == field.TYPE_BYTES:
            yield message, field.name
