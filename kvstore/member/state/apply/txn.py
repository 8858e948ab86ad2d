"""Runs transactions: first chooses all branches, then checks all operations, then runs them in order.

All compares, including those of nested transactions, see the state before the transaction. Checks run before the first
write, so a failing operation aborts the whole transaction without any effect. A range sees the transaction's earlier
puts, whose revision is the store's revision + 1. (etcd server/etcdserver/txn/txn.go)

There are two executors. The fast path (_run_plain) runs a transaction on single keys in one scheduler step, without
protobuf. The general executor is a job, and may take several scheduler steps.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from kvstore import errors
from kvstore.member.commands import Kind
from kvstore.member.state.apply import checks
from kvstore.member.state.apply.compares import all_true, is_plain_true
from kvstore.member.state.apply.key_commands import KeyCommands
from kvstore.member.state.apply.responses import (
    DELETE_RESPONSE,
    PUT_RESPONSE,
    RANGE_RESPONSE,
    SUCCEEDED,
    TXN_RESPONSE,
    Body,
    LateOperation,
    LateRange,
    encoded_operation,
    operation,
    txn_response,
)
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
    plain_compare,
    plain_operation,
)
from kvstore.member.state.encoding.records import SUB_MAX
from kvstore.member.state.mvcc import ranges
from kvstore.member.state.mvcc.keyspace import Keyspace
from kvstore.member.state.mvcc.ranges import Parts
from kvstore.member.state.mvcc.read_view import ReadView
from kvstore.member.state.storage.write_buffer import Latest
from kvstore.pb.etcdserverpb_pb2 import RangeRequest, TxnRequest
from kvstore.shared.scheduler import Job

LARGE_READS_MAX: Final = 4
"""The maximum number of operations in one step when each of them might read a large value."""


@dataclass(slots=True)
class Path:
    """The branches that a transaction and its nested ones take, decided before anything is written."""

    succeeded: bool
    steps: list[tuple[str, Any]]
    """The operation names and their requests. A nested transaction has its Path in place of a request."""

    def operations(self) -> Iterator[tuple[str, Any]]:
        """Yields all operations that will run, in order. A nested transaction is replaced by its operations."""
        for step in self.steps:
            if step[0] == "request_txn":
                yield from step[1].operations()
            else:
                yield step


class TxnCommands:
    """Applies the transaction command, whose operations write keys through `writer`."""

    def __init__(self, writer: KeyCommands) -> None:
        self._writer = writer
        self._meter = writer.keyspace.meter

    def handlers(self) -> dict[int, Callable[[bytes], Body | Job[Body]]]:
        return {Kind.TXN: self._txn}

    def _txn(self, payload: bytes) -> Body | Job[Body]:
        """Runs an encoded TxnRequest. The result is the TxnResponse without its header. If it raises a StoreError,
        nothing was written."""
        self._meter.txns += 1
        try:
            return _run_plain(self._writer, payload)
        except NotPlain:
            return _run_general(self._writer, TxnRequest.FromString(payload))

    def txn_without_space(self, payload: bytes) -> Body | Job[Body]:
        """Handles a transaction while the NOSPACE alarm is active: it runs only if it contains no puts."""
        if checks.put_cost(TxnRequest.FromString(payload)):
            raise errors.NoSpace
        return self._txn(payload)


def _run_plain(writer: KeyCommands, payload: bytes) -> bytes:
    """The fast path of a transaction, without protobuf. If it raises NotPlain, nothing was written."""
    keyspace = writer.keyspace
    at, size = 0, len(payload)
    if size > PLAIN_BYTES_MAX or keyspace.quotas is not None:
        raise NotPlain
    succeeded, budget = True, keyspace.budget
    latest_by_key: dict[bytes, Latest | None] = {}  # caches lookups; a write removes its key
    compare_count = 0
    while at < size and payload[at] == COMPARE:
        if compare_count >= budget.items:
            raise NotPlain
        key, target, result, operand, at = plain_compare(payload, at)
        compare_count += 1
        if succeeded:
            if latest_by_key and budget.bytes_left <= 0:
                raise NotPlain
            latest = latest_by_key[key] = keyspace.current(key)
            succeeded = is_plain_true(latest, target, result, operand)
    branch = SUCCESS
    if not succeeded:
        branch = FAILURE
        at = end_of_branch(payload, at, SUCCESS)
    steps: list[tuple[int, bytes, bytes, int]] = []  # (kind, key, value, lease)
    while at < size and payload[at] == branch:
        if len(steps) >= budget.items:
            raise NotPlain
        kind, key, value, lease, at = plain_operation(payload, at)
        steps.append((kind, key, value, lease))
    if at < size:
        at = end_of_branch(payload, at, FAILURE)
    if at != size:
        raise NotPlain
    if len(steps) > LARGE_READS_MAX:
        kinds = [step[0] for step in steps]
        if kinds.count(GET) > LARGE_READS_MAX or (
            kinds.count(DELETE) > LARGE_READS_MAX and keyspace.store.has_large_values()
        ):
            raise NotPlain
    # Read the previous versions before the first write. If they are too large for one step, the general executor can
    # still take over, because nothing has been written.
    bytes_left_min = budget.bytes_left - budget.bytes_max
    for kind, key, _, lease in steps:
        if lease and not writer.lease_exists(lease):
            raise errors.LeaseNotFound
        if kind == GET and writer.copy_bytes_left <= 0:
            raise NotPlain
        if kind == PUT and key not in latest_by_key:
            if len(latest_by_key) >= LARGE_READS_MAX and budget.bytes_left <= bytes_left_min:
                raise NotPlain
            latest_by_key[key] = keyspace.current(key)
    parts = [SUCCEEDED] if succeeded else []
    budget.charge(len(steps))
    for kind, key, value, lease in steps:
        if kind == PUT:
            writer.write_pair(
                key, value, lease, latest_by_key.pop(key) if key in latest_by_key else keyspace.current(key)
            )
            parts.append(encoded_operation(PUT_RESPONSE, keyspace.read_revision, b""))
        elif kind == GET:
            keyspace.meter.ranges += 1
            body = writer.copied(ranges.answer_get(keyspace, key))
            parts.append(encoded_operation(RANGE_RESPONSE, keyspace.read_revision, body))
        else:
            latest_by_key.pop(key, None)
            delete_body = writer.write_delete(key, False)
            assert isinstance(delete_body, bytes), "only previous values are deferred"
            parts.append(encoded_operation(DELETE_RESPONSE, keyspace.read_revision, delete_body))
    return b"".join(parts)


def _run_general(writer: KeyCommands, request: TxnRequest) -> Job[Body]:
    keyspace = writer.keyspace
    path = yield from decide(keyspace, request, keyspace.revision)
    steps = list(path.operations())
    _check_operations(writer, steps)
    if keyspace.quotas is not None:
        yield from keyspace.quotas.admit_txn(keyspace, steps)
    write_count = sum([kind != "request_range" for kind, _ in steps])
    return (yield from _PathRunner(writer, write_count).run(path))


def decide(
    keyspace: Keyspace, request: TxnRequest, pinned_revision: int, *, marks: bool = False
) -> Job[Path]:
    """Evaluates the comparisons at `pinned_revision`, and returns the chosen branches. With `marks`, comparisons over
    long ranges are annotated with their result, so that applying them is faster (compares.py)."""
    succeeded = yield from all_true(keyspace, request.compare, pinned_revision, marks=marks)
    steps: list[tuple[str, Any]] = []
    for op in request.success if succeeded else request.failure:
        kind = op.WhichOneof("request")
        if kind == "request_txn":
            nested_path = yield from decide(keyspace, op.request_txn, pinned_revision, marks=marks)
            steps.append((kind, nested_path))
            if keyspace.budget.should_yield():
                yield
        elif kind is not None:
            steps.append((kind, getattr(op, kind)))
    return Path(succeeded, steps)


def read_only(keyspace: Keyspace, request: TxnRequest) -> Job[Parts]:
    """Runs a transaction that has only ranges, and so needs no log entry, at the current revision."""
    pinned_revision = keyspace.revision
    with ReadView(keyspace, pinned_revision):
        succeeded = yield from all_true(keyspace, request.compare, pinned_revision)
        ops = request.success if succeeded else request.failure
        _check_ranges(keyspace, pinned_revision, [op.request_range.revision for op in ops])
        keyspace.meter.ranges += len(ops)
        parts: list[Body] = [SUCCEEDED] if succeeded else []
        for op in ops:
            parts.append(
                LateOperation(
                    RANGE_RESPONSE, pinned_revision, _late_range(op.request_range, pinned_revision, SUB_MAX)
                )
            )
        body = txn_response(parts)
        if isinstance(body, bytes):
            return [body]
        with ReadView(keyspace, body.oldest()):
            return (yield from body.read(keyspace))


def _late_range(request: RangeRequest, revision: int, last_sub: int) -> LateRange:
    """Defers a range that sees `revision` up to `last_sub`, unless the request names an earlier revision."""
    if request.revision > 0:
        return LateRange(request, request.revision, SUB_MAX)
    return LateRange(request, revision, last_sub)


def _check_operations(writer: KeyCommands, steps: Sequence[tuple[str, Any]]) -> None:
    """Checks all operations that will run, except against quotas. Raises a StoreError."""
    keyspace = writer.keyspace
    for kind, step in steps:
        if kind == "request_put":
            if (step.ignore_value or step.ignore_lease) and keyspace.get(step.key) is None:
                raise errors.KeyNotFound
            if step.lease and not writer.lease_exists(step.lease):
                raise errors.LeaseNotFound
    revisions = [step.revision for kind, step in steps if kind == "request_range"]
    _check_ranges(keyspace, keyspace.revision, revisions)


def _check_ranges(keyspace: Keyspace, pinned_revision: int, revisions: Iterable[int]) -> None:
    """Checks the revisions that ranges request against the revision at which the transaction began. Negative revisions
    count as compacted. The exception is -1 before the first compaction. etcd's compaction revision starts at -1, so
    etcd accepts that value and reads the newest revision."""
    lowest = keyspace.compact_revision or -1
    for revision in revisions:
        if revision > pinned_revision:
            raise errors.FutureRevision
        if revision and revision < lowest:
            raise errors.Compacted(keyspace.compact_revision)


class _PathRunner:
    """Runs the operations of a path, of which `write_count` are puts and deletions."""

    def __init__(self, writer: KeyCommands, write_count: int) -> None:
        self._writer = writer
        self._writes_left = write_count

    def run(self, path: Path) -> Job[Body]:
        writer, keyspace = self._writer, self._writer.keyspace
        parts: list[Body] = [SUCCEEDED] if path.succeeded else []
        for kind, step in path.steps:
            if kind == "request_txn":
                body = yield from self.run(step)
                parts.append(operation(TXN_RESPONSE, 0, body))
            elif kind == "request_range":
                parts.append(operation(RANGE_RESPONSE, keyspace.read_revision, self._range(step)))
            else:
                self._writes_left -= 1
                if kind == "request_put":
                    tag, body = PUT_RESPONSE, writer.write_put(step)
                elif step.range_end:
                    body = yield from writer.write_range_delete(step)
                    tag = DELETE_RESPONSE
                else:
                    tag, body = DELETE_RESPONSE, writer.write_delete(step.key, step.prev_kv)
                parts.append(operation(tag, keyspace.read_revision, body))
            if keyspace.budget.should_yield():
                yield
        return txn_response(parts)

    def _range(self, request: RangeRequest) -> Body:
        writer, keyspace = self._writer, self._writer.keyspace
        keyspace.meter.ranges += 1
        if not request.range_end and writer.copy_bytes_left > 0:
            return writer.copied(ranges.answer(keyspace, request))
        is_between_writes = keyspace.changing and self._writes_left > 0
        last_sub = keyspace.change_count - 1 if is_between_writes else SUB_MAX
        return _late_range(request, keyspace.read_revision, last_sub)
