"""Validates requests, independently of the state. Services call these functions before they propose anything.

The order of checks and the errors are etcd's (api/v3rpc/key.go). Conditions that depend on the state (leases,
ignore_value for a missing key, the revision of a range) are checked when the command is applied, in key_commands.py and
txn.py.
"""

import bisect
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from kvstore import errors
from kvstore.member.state.encoding.key_ranges import KeyRange, key_range
from kvstore.member.state.encoding.protobuf import (
    COMPARE,
    FAILURE,
    GET,
    PLAIN_BYTES_MAX,
    PUT,
    SUCCESS,
    NotPlain,
    plain_compare,
    plain_operation,
)
from kvstore.member.state.storage.space import PUT_COST_BYTES
from kvstore.pb import etcdserverpb_pb2 as pb

PLAIN_GETS_MAX: Final = 16
"""A transaction with more gets than this is decoded with protobuf, so that the gets count towards its estimated memory
use (api/services/write_memory.py)."""
_SORT_ORDERS: Final = range(3)  # the valid values of RangeRequest.SortOrder
_SORT_TARGETS: Final = range(5)  # the valid values of RangeRequest.SortTarget


def check_put(request: pb.PutRequest) -> None:
    if not request.key:
        raise errors.EmptyKey
    if request.ignore_value and request.value:
        raise errors.ValueProvided
    if request.ignore_lease and request.lease:
        raise errors.LeaseProvided


def check_range(request: pb.RangeRequest) -> None:
    if not request.key:
        raise errors.EmptyKey
    if request.sort_order not in _SORT_ORDERS or request.sort_target not in _SORT_TARGETS:
        raise errors.InvalidSortOption


def check_delete(request: pb.DeleteRangeRequest) -> None:
    if not request.key:
        raise errors.EmptyKey


def check_txn(request: pb.TxnRequest, max_ops: int) -> None:
    """Validates a transaction. `max_ops` limits each list of operations. For a nested transaction, the limit is reduced
    by the length of its parent's longest list."""
    _check_shape(request, max_ops)
    for ops in _branches(request):
        if len(ops) > 1 or (ops and ops[0].HasField("request_txn")):  # a single write cannot be a duplicate
            _writes_of(ops)  # raises DuplicateKey


def is_read_only(request: pb.TxnRequest) -> bool:
    """Returns whether both branches contain only ranges. A nested transaction counts as a write, as in etcd."""
    for ops in _branches(request):
        for op in ops:
            if not op.HasField("request_range"):
                return False
    return True


def is_serializable(request: pb.TxnRequest) -> bool:
    return all(
        op.WhichOneof("request") == "request_range" and op.request_range.serializable
        for ops in _branches(request)
        for op in ops
    )


def put_cost(request: pb.TxnRequest) -> int:
    """Returns the bytes that the transaction's puts count against the storage quota, in the branch that costs more.
    Returns 0 if the transaction has no puts."""
    return max(sum(map(_cost, ops)) for ops in _branches(request))


def _cost(op: pb.RequestOp) -> int:
    kind = op.WhichOneof("request")
    if kind == "request_put":
        return PUT_COST_BYTES + len(op.request_put.key) + len(op.request_put.value)
    return put_cost(op.request_txn) if kind == "request_txn" else 0


def plain_write_cost(payload: bytes, max_ops: int) -> int | None:
    """Returns put_cost() of an encoded TxnRequest without using protobuf, if the request passes check_txn() and is not
    read-only. Returns None if the caller must decode and validate the request with protobuf instead."""
    at, size = 0, len(payload)
    if size > PLAIN_BYTES_MAX:
        return None
    compare_count = cost_max = 0
    has_writes = False
    try:
        while at < size and payload[at] == COMPARE and compare_count < max_ops:
            _, _, _, _, at = plain_compare(payload, at)
            compare_count += 1
        for branch in (SUCCESS, FAILURE):
            get_count = cost = 0
            written_keys: list[bytes] = []
            while at < size and payload[at] == branch and get_count + len(written_keys) < max_ops:
                kind, key, value, _, at = plain_operation(payload, at)
                if kind == GET:
                    get_count += 1
                    continue
                written_keys.append(key)
                if kind == PUT:
                    cost += PUT_COST_BYTES + len(key) + len(value)
            if get_count > PLAIN_GETS_MAX:
                return None
            if written_keys:
                has_writes = True
                if len(written_keys) > 1 and len(set(written_keys)) < len(written_keys):
                    return None
                if cost > cost_max:
                    cost_max = cost
    except NotPlain:
        return None
    return cost_max if has_writes and at == size else None


def _branches(request: pb.TxnRequest) -> tuple[Sequence[pb.RequestOp], Sequence[pb.RequestOp]]:
    return request.success, request.failure


def _check_shape(request: pb.TxnRequest, max_ops: int) -> None:
    count = max(len(request.compare), len(request.success), len(request.failure))
    if count > max_ops:
        raise errors.TooManyOperations
    if any(not compare.key for compare in request.compare):
        raise errors.EmptyKey
    for ops in _branches(request):
        for op in ops:
            _check_op(op, max_ops - count)


def _check_op(op: pb.RequestOp, max_ops: int) -> None:
    kind = op.WhichOneof("request")
    if kind == "request_range":
        check_range(op.request_range)
    elif kind == "request_put":
        check_put(op.request_put)
    elif kind == "request_delete_range":
        check_delete(op.request_delete_range)
    elif kind == "request_txn":
        _check_shape(op.request_txn, max_ops)
    else:
        raise errors.KeyNotFound  # etcd's error for an empty operation


@dataclass(slots=True)
class _Writes:
    """Keys that a list of operations may write, including both branches of nested transactions."""

    puts: list[bytes] = field(default_factory=list)  # sorted, without duplicates
    deletes: list[KeyRange] = field(default_factory=list)


def _writes_of(ops: Iterable[pb.RequestOp]) -> _Writes:
    """Returns the writes of `ops`. Raises DuplicateKey if a key could be written twice in one revision: put twice, or
    put and deleted, in either order and at any depth. The two branches of a nested transaction may write the same keys,
    because only one of them runs.

    This is stricter than etcd in one case: a nested transaction deletes a key that an earlier nested transaction puts.
    etcd allows that case, and writes the key twice in one revision.
    """
    put_by: dict[bytes, int] = {}  # key -> index of the operation
    deletes: list[tuple[int, bytes, bytes | None]] = []  # (index of the operation, start, end)
    for op_index, op in enumerate(ops):
        writes = _writes_of_one(op)
        for key in writes.puts:
            if key in put_by:
                raise errors.DuplicateKey
            put_by[key] = op_index
        deletes += [(op_index, start, end) for start, end in writes.deletes]
    sorted_keys = sorted(put_by)
    for op_index, start, end in deletes:
        for at in range(bisect.bisect_left(sorted_keys, start), len(sorted_keys)):
            if end is not None and sorted_keys[at] >= end:
                break
            if put_by[sorted_keys[at]] != op_index:
                raise errors.DuplicateKey
    return _Writes(sorted_keys, [(start, end) for _, start, end in deletes])


def _writes_of_one(op: pb.RequestOp) -> _Writes:
    kind = op.WhichOneof("request")
    if kind == "request_put":
        return _Writes([op.request_put.key])
    if kind == "request_delete_range":
        request = op.request_delete_range
        return _Writes([], [key_range(request.key, request.range_end)])
    if kind == "request_txn":
        then, otherwise = _writes_of(op.request_txn.success), _writes_of(op.request_txn.failure)
        return _Writes(list({*then.puts, *otherwise.puts}), then.deletes + otherwise.deletes)
    return _Writes()
