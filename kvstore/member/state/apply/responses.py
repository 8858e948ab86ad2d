"""Encodes the responses to writes, and defers the parts of them that contain stored values.

Every member applies a write, and applies it again after a crash, but only one member responds to the client. Applying
an entry therefore copies only about one step's worth of stored values into responses (KeyCommands.copy_bytes_left).
For any further value, the response only records a position in the history; such a deferred response is a Late object.
The responding member reads those values afterwards, within its memory budget for responses (api/long_calls.py).
"""

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from kvstore.member.state.encoding.protobuf import field, varint
from kvstore.member.state.encoding.records import SUB_MAX
from kvstore.member.state.mvcc import ranges
from kvstore.member.state.mvcc.keyspace import Deleted, Keyspace
from kvstore.member.state.mvcc.ranges import Parts
from kvstore.pb.etcdserverpb_pb2 import RangeRequest
from kvstore.shared.scheduler import Job

SUCCEEDED: Final = b"\x10\x01"  # TxnResponse.succeeded = true
# The tags of the fields of ResponseOp.
RANGE_RESPONSE: Final = b"\x0a"
PUT_RESPONSE: Final = b"\x12"
DELETE_RESPONSE: Final = b"\x1a"
TXN_RESPONSE: Final = b"\x22"
# The tags of other fields.
_HEADER: Final = b"\x0a"  # `header` in every response
_HEADER_REVISION: Final = b"\x18"  # ResponseHeader.revision
_RESPONSES: Final = b"\x1a"  # TxnResponse.responses
_PREV_KV: Final = b"\x12"  # PutResponse.prev_kv
_DELETED: Final = b"\x10"  # DeleteRangeResponse.deleted
_PREV_KVS: Final = b"\x1a"  # DeleteRangeResponse.prev_kvs


class Late:
    """A response body, or a part of one, that has not been read yet."""

    @abstractmethod
    def oldest(self) -> int:
        """Returns the oldest revision that read() needs. The caller must pin that revision against compaction."""

    @abstractmethod
    def read(self, keyspace: Keyspace) -> Job[Parts]:
        """Returns the encoded response."""


Body = bytes | Late
"""The body of a response, without its header."""


@dataclass
class LateRange(Late):
    """The response to a range, which sees the changes of `revision` up to the sub-revision `last_sub`."""

    request: RangeRequest
    revision: int
    last_sub: int

    def oldest(self) -> int:
        return self.revision if self.last_sub == SUB_MAX else self.revision - 1

    def read(self, keyspace: Keyspace) -> Job[Parts]:
        return ranges.read(keyspace, self.request, self.revision, self.last_sub)


@dataclass
class LatePut(Late):
    """The response to a put with prev_kv that replaced a value at `revision`."""

    key: bytes
    revision: int

    def oldest(self) -> int:
        return self.revision - 1

    def read(self, keyspace: Keyspace) -> Job[Parts]:
        previous_kv = keyspace.get(self.key, self.revision - 1)
        assert previous_kv is not None, "a version that is pinned has been removed"
        keyspace.meter.response_bytes += len(previous_kv)
        yield from ()  # makes this method a generator
        return [put_response(bytes(previous_kv))]


@dataclass
class LateDelete(Late):
    """The response to a deletion with prev_kv."""

    deleted: Deleted

    def oldest(self) -> int:
        return self.deleted.revision - 1

    def read(self, keyspace: Keyspace) -> Job[Parts]:
        body = [delete_response(self.deleted.size)]
        previous_kvs: list[bytes] = []
        for tombstone in keyspace.tombstones(self.deleted):
            previous_kvs.append(keyspace.replaced_by(tombstone))
            keyspace.meter.response_bytes += len(previous_kvs[-1])
            if keyspace.budget.should_yield(1, len(previous_kvs[-1])):
                body.append(delete_response(0, previous_kvs))
                previous_kvs = []
                yield
        body.append(delete_response(0, previous_kvs))
        return body


@dataclass
class LateOperation(Late):
    """An operation of a transaction whose response has not been read yet."""

    kind: bytes  # the tag in ResponseOp, such as RANGE_RESPONSE
    header_revision: int  # 0 for a nested transaction, whose header is empty
    body: Late

    def oldest(self) -> int:
        return self.body.oldest()

    def read(self, keyspace: Keyspace) -> Job[Parts]:
        body = yield from self.body.read(keyspace)
        return nested(_RESPONSES, nested(self.kind, [_header(self.header_revision), *body]))


@dataclass
class LateTxn(Late):
    """The response to a transaction with at least one LateOperation."""

    parts: list[Body]

    def oldest(self) -> int:
        return min([part.oldest() for part in self.parts if not isinstance(part, bytes)])

    def read(self, keyspace: Keyspace) -> Job[Parts]:
        response: Parts = []
        for part in self.parts:
            if isinstance(part, bytes):
                response.append(part)
                continue
            body = yield from part.read(keyspace)
            response += body
            if keyspace.budget.should_yield(1, sum(map(len, body))):
                yield
        return response


def put_response(previous: bytes) -> bytes:
    """Encodes a PutResponse without its header. `previous` is an encoded KeyValue."""
    return field(_PREV_KV, previous)


def delete_response(count: int, previous: Sequence[bytes] = ()) -> bytes:
    """Encodes a DeleteRangeResponse without its header. `previous` holds encoded KeyValues."""
    count_field = _DELETED + varint(count) if count else b""
    return count_field + b"".join([field(_PREV_KVS, kv) for kv in previous]) if previous else count_field


def txn_response(parts: list[Body]) -> Body:
    """Returns a TxnResponse without its header: as bytes if all parts are encoded, and as a LateTxn otherwise."""
    encoded = [part for part in parts if isinstance(part, bytes)]
    return b"".join(encoded) if len(encoded) == len(parts) else LateTxn(parts)


def operation(kind: bytes, revision: int, body: Body) -> Body:
    """Returns one of the `responses` of a TxnResponse. Its header has only the revision."""
    return (
        encoded_operation(kind, revision, body)
        if isinstance(body, bytes)
        else LateOperation(kind, revision, body)
    )


def encoded_operation(kind: bytes, revision: int, body: bytes) -> bytes:
    """Like operation(), for a body that is already encoded."""
    if revision and not body:
        revision_varint = varint(revision)
        return _WITHOUT_BODY[kind][len(revision_varint)] + revision_varint
    return field(_RESPONSES, field(kind, _header(revision) + body))


def _header(revision: int) -> bytes:
    return field(_HEADER, _HEADER_REVISION + varint(revision) if revision else b"")


def nested(tag: bytes, parts: Parts) -> Parts:
    """Like field(), for a message that is held in parts."""
    return [tag + varint(sum(map(len, parts))), *parts]


_WITHOUT_BODY: Final = {
    kind: [
        bytes((_RESPONSES[0], size + 5, kind[0], size + 3, _HEADER[0], size + 1, _HEADER_REVISION[0]))
        for size in range(11)
    ]
    for kind in (RANGE_RESPONSE, PUT_RESPONSE, DELETE_RESPONSE)
}
"""Precomputed encodings of a ResponseOp that has only a header, up to but excluding the header's revision. They are
indexed by kind and by the length of the revision's varint, which is at most 10 bytes."""
