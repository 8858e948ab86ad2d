"""Runs transactions: first chooses all branches, then checks all operations, then runs them in order.

All compares, including those of nested transactions, see the state before the transaction. Checks run before the first
write, so a failing operation aborts the whole transaction without any effect. A range sees the transaction's earlier
puts, whose revision is the store's revision + 1. (etcd server/etcdserver/txn/txn.go)

There are two executors. The fast path runs a transaction on single keys in one step, without protobuf. The
general executor is a job, and may take several steps.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from kvstore import errors
from kvstore.member.state.apply.compares import all_true, is_plain_true
from kvstore.member.state.encoding.key_ranges import key_range, overlap
from kvstore.member.state.encoding.protobuf import (
    COMPARE,
    DELETE,
    FAILURE,
    GET,
    PLAIN_BYTES_MAX,
    PUT,
    SUCCESS,
    NotPlain,
    end_of_branch,
    field,
    plain_compare,
    plain_operation,
    varint,
)
from kvstore.member.state.mvcc import ranges
from kvstore.member.state.mvcc.keyspace import Deleted, Keyspace
from kvstore.member.state.mvcc.ranges import Parts
from kvstore.member.state.mvcc.read_view import ReadView
from kvstore.member.state.storage.write_buffer import Latest
from kvstore.pb.etcdserverpb_pb2 import RangeRequest, TxnRequest
from kvstore.shared.scheduler import Job

if TYPE_CHECKING:
    from kvstore.member.state.apply.key_commands import KeyCommands

_HEADER, _EMPTY_HEADER = b"\x0a", b"\x0a\x00"
_SUCCEEDED, _RESPONSES = b"\x10\x01", b"\x1a"
_RANGE, _PUT, _DELETE, _TXN = b"\x0a", b"\x12", b"\x1a", b"\x22"
_DELETED, _PREV_KVS = b"\x10", b"\x1a"
JOINED_BYTES_MAX: Final = 2 << 20
"""A response above this size is not concatenated, because only the member that responds to the client needs a
contiguous copy."""
FEW: Final = 4
"""The maximum number of operations in one step when each of them might read a large value."""


class LateRange(NamedTuple):
    """A range in a transaction that the responding member reads after the transaction has been applied."""

    request: RangeRequest
    now: int | None
    """The revision to treat as the newest, or None for the transaction's own revision."""
    header_revision: int

    def read(self, keyspace: Keyspace, revision: int) -> Job[Parts]:
        now = revision if self.now is None else self.now
        body = yield from ranges.read(keyspace, self.request, now)
        return _response_in_parts(_RANGE, self.header_revision, body)


class LateDelete(NamedTuple):
    """The response to a large deletion with prev_kv, which the responding member reads from the history."""

    deleted: Deleted
    is_operation: bool  # the deletion is part of a transaction

    def read(self, keyspace: Keyspace, revision: int) -> Job[Parts]:
        body = [delete_response(self.deleted.size)]
        previous: list[bytes] = []
        for tombstone in keyspace.tombstones(self.deleted):
            previous.append(keyspace.replaced_by(tombstone))
            if keyspace.budget.should_yield(1, len(previous[-1])):
                body.append(delete_response(0, previous))
                previous = []
                yield
        body.append(delete_response(0, previous))
        return _response_in_parts(_DELETE, self.deleted.revision, body) if self.is_operation else body


def delete_response(count: int, previous: Sequence[bytes] = ()) -> bytes:
    """Encodes a DeleteRangeResponse without its header. `previous` holds encoded KeyValues."""
    counted = _DELETED + varint(count) if count else b""
    return counted + b"".join([field(_PREV_KVS, kv) for kv in previous]) if previous else counted


class LateReply:
    """A response body that is too large to concatenate, or whose ranges have not been read yet. Only the responding
    member completes it, and other requests continue in the meantime."""

    __slots__ = ("parts",)

    def __init__(self) -> None:
        self.parts: list[bytes | LateRange | LateDelete | LateReply] = []

    def body(self, bytes_max: int) -> bytes | LateReply:
        """Returns the encoded response if it is complete and at most `bytes_max` long, and otherwise this object."""
        done = [part for part in self.parts if isinstance(part, bytes)]
        is_small = len(done) == len(self.parts) and sum(map(len, done)) <= bytes_max
        return b"".join(done) if is_small else self

    def oldest(self, revision: int) -> int:
        """Returns the oldest revision that read() needs. `revision` is the transaction's revision."""
        oldest = revision
        for part in self.parts:
            if isinstance(part, LateReply):
                oldest = min(oldest, part.oldest(revision))
            elif isinstance(part, LateDelete):
                oldest = min(oldest, part.deleted.revision - 1)
            elif isinstance(part, LateRange):
                requested = part.request.revision
                oldest = min(
                    oldest, requested if requested > 0 else revision if part.now is None else part.now
                )
        return oldest

    def read(self, keyspace: Keyspace, revision: int) -> Job[Parts]:
        """Returns the encoded response. `revision` is the transaction's revision. The caller must pin oldest()."""
        reply: Parts = []
        for part in self.parts:
            if isinstance(part, bytes):
                reply.append(part)
                continue
            body = yield from part.read(keyspace, revision)
            reply += (
                nested(_RESPONSES, nested(_TXN, [_EMPTY_HEADER, *body]))
                if isinstance(part, LateReply)
                else body
            )
            if keyspace.budget.should_yield(1, sum(map(len, body))):
                yield
        return reply


@dataclass(slots=True)
class Path:
    """The branches that a transaction and its nested ones take, decided before anything is written."""

    succeeded: bool
    steps: list[tuple[str, Any]]
    """The operation names and their requests. A nested transaction has its Path in place of a request."""

    def operations(self) -> Iterator[tuple[str, Any]]:
        """All steps that will run, in order, without the nested transactions themselves."""
        for step in self.steps:
            if step[0] == "request_txn":
                yield from step[1].operations()
            else:
                yield step


def run(writer: KeyCommands, payload: bytes) -> bytes | Job[bytes | LateReply]:
    """Runs an encoded TxnRequest. The result is the TxnResponse without its header. If it raises a StoreError, nothing
    was written."""
    try:
        return _run_plain(writer, payload)
    except NotPlain:
        return _run_general(writer, TxnRequest.FromString(payload))


def _run_plain(writer: KeyCommands, payload: bytes) -> bytes:
    """The fast path of run(), without protobuf. If it raises NotPlain, nothing was written."""
    keyspace = writer.keyspace
    at, size = 0, len(payload)
    if size > PLAIN_BYTES_MAX or keyspace.quotas is not None:
        raise NotPlain
    succeeded, budget = True, keyspace.budget
    current: dict[bytes, Latest | None] = {}  # the keys that have been looked up, until they are written
    compares = 0
    while at < size and payload[at] == COMPARE:
        if compares >= budget.items:
            raise NotPlain
        key, target, result, operand, at = plain_compare(payload, at)
        compares += 1
        if succeeded:
            if current and budget.bytes_left <= 0:
                raise NotPlain
            latest = current[key] = keyspace.current(key)
            succeeded = is_plain_true(latest, target, result, operand)
    branch = SUCCESS
    if not succeeded:
        branch = FAILURE
        at = end_of_branch(payload, at, SUCCESS)
    steps: list[tuple[int, bytes, bytes, int]] = []
    while at < size and payload[at] == branch:
        if len(steps) >= budget.items:
            raise NotPlain
        kind, key, value, lease, at = plain_operation(payload, at)
        steps.append((kind, key, value, lease))
    if at < size:
        at = end_of_branch(payload, at, FAILURE)
    if at != size:
        raise NotPlain
    if len(steps) > FEW:
        kinds = [step[0] for step in steps]
        if kinds.count(GET) > FEW or (kinds.count(DELETE) > FEW and keyspace.store.has_large_values()):
            raise NotPlain
    # The previous versions are read before the first write, because they may be too large for one step.
    bytes_end = budget.bytes_left - budget.bytes_max
    for kind, key, _, lease in steps:
        if lease and not writer.lease_exists(lease):
            raise errors.LeaseNotFound
        if kind == PUT and key not in current:
            if len(current) >= FEW and budget.bytes_left <= bytes_end:
                raise NotPlain
            current[key] = keyspace.current(key)
    parts = [_SUCCEEDED] if succeeded else []
    budget.charge(len(steps))
    for kind, key, value, lease in steps:
        if kind == PUT:
            writer.write_pair(
                key, value, lease, current.pop(key) if key in current else keyspace.current(key)
            )
            parts.append(_response(_PUT, keyspace.read_revision, b""))
        elif kind == GET:
            keyspace.meter.ranges += 1
            parts.append(_response(_RANGE, keyspace.read_revision, ranges.answer_get(keyspace, key)))
        else:
            current.pop(key, None)
            body = writer.write_delete(key, False)
            parts.append(_response(_DELETE, keyspace.read_revision, body))
    return b"".join(parts)


def _run_general(writer: KeyCommands, request: TxnRequest) -> Job[bytes | LateReply]:
    keyspace = writer.keyspace
    path = yield from decide(keyspace, request, keyspace.revision)
    steps = list(path.operations())
    _check(writer, steps)
    if keyspace.quotas is not None:
        yield from keyspace.quotas.admit_txn(keyspace, steps)
    return (yield from _PathRunner(writer, path).run(path)).body(JOINED_BYTES_MAX)


def decide(keyspace: Keyspace, request: TxnRequest, now: int, *, marks: bool = False) -> Job[Path]:
    """Evaluates the comparisons at revision `now`, and returns the chosen branches. See compares.py for `marks`."""
    succeeded = yield from all_true(keyspace, request.compare, now, marks=marks)
    steps: list[tuple[str, Any]] = []
    for op in request.success if succeeded else request.failure:
        kind = op.WhichOneof("request")
        if kind == "request_txn":
            nested = yield from decide(keyspace, op.request_txn, now, marks=marks)
            steps.append((kind, nested))
            if keyspace.budget.should_yield():
                yield
        elif kind is not None:
            steps.append((kind, getattr(op, kind)))
    return Path(succeeded, steps)


def read_only(keyspace: Keyspace, request: TxnRequest) -> Job[Parts]:
    """Runs a transaction that has only ranges, and so needs no log entry, at the current revision."""
    now = keyspace.revision
    with ReadView(keyspace, now):
        succeeded = yield from all_true(keyspace, request.compare, now)
        ops = request.success if succeeded else request.failure
        _check_ranges(keyspace, (op.request_range.revision for op in ops))
        keyspace.meter.ranges += len(ops)
        reply = LateReply()
        reply.parts += [_SUCCEEDED] if succeeded else []
        reply.parts += [LateRange(op.request_range, now, now) for op in ops]
        with ReadView(keyspace, reply.oldest(now)):
            return (yield from reply.read(keyspace, now))


def _check(writer: KeyCommands, steps: Sequence[tuple[str, Any]]) -> None:
    """Checks all operations that will run, except against quotas. Raises a StoreError."""
    keyspace = writer.keyspace
    for kind, step in steps:
        if kind == "request_put":
            if (step.ignore_value or step.ignore_lease) and keyspace.get(step.key) is None:
                raise errors.KeyNotFound
            if step.lease and not writer.lease_exists(step.lease):
                raise errors.LeaseNotFound
    _check_ranges(keyspace, (step.revision for kind, step in steps if kind == "request_range"))


def _check_ranges(keyspace: Keyspace, revisions: Iterable[int]) -> None:
    """Checks the revisions that ranges request against the store's revision before the transaction. Negative revisions
    count as compacted. The exception is -1 before the first compaction: it is etcd's initial compaction revision, and
    selects the newest revision."""
    lowest = keyspace.compact_revision or -1
    for revision in revisions:
        if revision > keyspace.revision:
            raise errors.FutureRevision
        if revision and revision < lowest:
            raise errors.Compacted(keyspace.compact_revision)


class _PathRunner:
    """Runs the operations of a path. A range is read after the transaction (LateRange), unless writes to its keys come
    both before and after it."""

    def __init__(self, writer: KeyCommands, path: Path) -> None:
        self._writer = writer
        self._now = writer.keyspace.revision
        self._writes = [
            key_range(step.key, b"" if kind == "request_put" else step.range_end)
            for kind, step in path.operations()
            if kind != "request_range"
        ]
        self._written = 0  # how many of the writes have run
        gets = [kind for kind, _ in path.operations()].count("request_range")
        self._gets_later = gets > FEW and writer.keyspace.store.has_large_values()
        """Whether reads of single keys are also deferred to the responding member."""

    def run(self, path: Path) -> Job[LateReply]:
        keyspace, reply = self._writer.keyspace, LateReply()
        reply.parts += [_SUCCEEDED] if path.succeeded else []
        for kind, step in path.steps:
            if kind == "request_txn":
                reply.parts.append((yield from self.run(step)))
            elif kind == "request_range" and (step.range_end or self._gets_later):
                reply.parts += yield from self._range(step)
            else:
                self._written += kind != "request_range"
                if kind == "request_delete_range" and step.range_end:
                    body = yield from self._writer.write_range_delete(step)
                    if isinstance(body, bytes):
                        reply.parts.append(_response(_DELETE, keyspace.read_revision, body))
                    else:
                        reply.parts.append(LateDelete(body, is_operation=True))
                else:
                    reply.parts.append(_run_step(self._writer, kind, step))
            if keyspace.budget.should_yield():
                yield
        return reply

    def _range(self, request: RangeRequest) -> Job[Sequence[bytes | LateRange]]:
        keyspace, keys = self._writer.keyspace, key_range(request.key, request.range_end)
        keyspace.meter.ranges += 1
        keyspace.budget.charge(len(self._writes) // 8)  # an overlap check costs less than a write
        if not any(overlap(keys, write) for write in self._writes[: self._written]):
            return [LateRange(request, self._now, keyspace.read_revision)]
        if not any(overlap(keys, write) for write in self._writes[self._written :]):
            return [LateRange(request, None, keyspace.read_revision)]
        body = yield from ranges.read(keyspace, request)
        return _response_in_parts(_RANGE, keyspace.read_revision, body)


def _run_step(writer: KeyCommands, kind: str, step: Any) -> bytes:
    """Runs an operation on a single key, and returns its encoded ResponseOp."""
    keyspace = writer.keyspace
    if kind == "request_put":
        body = writer.write_put(step)
        return _response(_PUT, keyspace.read_revision, body)
    if kind == "request_delete_range":
        body = writer.write_delete(step.key, step.prev_kv)
        return _response(_DELETE, keyspace.read_revision, body)
    keyspace.meter.ranges += 1
    return _response(_RANGE, keyspace.read_revision, ranges.answer(keyspace, step))


def _response(kind: bytes, revision: int, body: bytes) -> bytes:
    """One encoded ResponseOp. The header of its response has only the revision."""
    number = varint(revision)
    if not body:
        return _WITHOUT_BODY[kind][len(number)] + number
    return field(_RESPONSES, field(kind, field(_HEADER, b"\x18" + number) + body))


def _response_in_parts(kind: bytes, revision: int, body: Parts) -> Parts:
    return nested(_RESPONSES, nested(kind, [field(_HEADER, b"\x18" + varint(revision)), *body]))


def nested(tag: bytes, parts: Parts) -> Parts:
    """Like field(), for a message that is held in parts."""
    return [tag + varint(sum(map(len, parts))), *parts]


_WITHOUT_BODY: Final = {
    kind: [
        bytes((_RESPONSES[0], size + 5, kind[0], size + 3, _HEADER[0], size + 1, 0x18)) for size in range(11)
    ]
    for kind in (_RANGE, _PUT, _DELETE)
}
"""The encoded ResponseOp without its trailing revision, by kind and by the encoded length of the revision."""
