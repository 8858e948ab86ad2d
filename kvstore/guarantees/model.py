"""The sequential model of the store, which defines what each request changes and returns. It is written from etcd's API
documentation, as simply as possible, and shares no code with kvstore/member/state."""

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from kvstore.guarantees.history import KeyValue
from kvstore.guarantees.timeline import OverlayView, View
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb import mvccpb_pb2

LeaseExists = Callable[[int], bool]


class RequestFails(Exception):
    """The correct result of the request is an error. args[0] names its class in kvstore/errors.py."""


class Effect(NamedTuple):
    """The effect of a request: the versions that it writes, in order, and its response without a header."""

    events: tuple[KeyValue, ...]
    response: Any


def evaluate(request: Any, view: View, lease_exists: LeaseExists, compact_revision: int = 0) -> Effect:
    """Evaluates a put, delete, transaction or range against `view`. Raises RequestFails."""
    overlay = OverlayView(view)
    if isinstance(request, pb.PutRequest):
        _check_put(request, overlay, lease_exists)
        response: Any = _put(request, overlay)
    elif isinstance(request, pb.DeleteRangeRequest):
        response = _delete(request, overlay)
    elif isinstance(request, pb.RangeRequest):
        _check_revision(request.revision, view.revision, compact_revision, negative_is_newest=True)
        response = range_response(request, overlay)
    elif isinstance(request, pb.TxnRequest):
        branch = _choose_branches(request, overlay)
        for op in _flat_ops(branch):
            kind = op.WhichOneof("request")
            if kind == "request_put":
                _check_put(op.request_put, overlay, lease_exists)
        for op in _flat_ops(branch):
            if op.WhichOneof("request") == "request_range":
                _check_revision(
                    op.request_range.revision, view.revision, compact_revision, negative_is_newest=False
                )
        response = _txn(branch, overlay)
    else:
        raise TypeError(f"no semantics for {type(request).__name__}")
    return Effect(tuple(overlay.events.values()), response)


def delete_keys(keys: Iterable[bytes], revision: int) -> tuple[KeyValue, ...]:
    """Returns the tombstones that a revision writes for these keys."""
    return tuple(KeyValue(key, b"", 0, revision, 0, 0) for key in keys)


def to_proto(kv: KeyValue) -> mvccpb_pb2.KeyValue:
    return mvccpb_pb2.KeyValue(**kv._asdict())


def from_proto(kv: mvccpb_pb2.KeyValue) -> KeyValue:
    return KeyValue(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)


def interval(key: bytes, range_end: bytes) -> tuple[bytes, bytes | None]:
    """Returns the (start, end) of a request's keys, with start <= key < end. An end of None means no upper bound."""
    if not range_end:
        return key, key + b"\0"
    return key, None if range_end == b"\0" else range_end


def range_response(request: pb.RangeRequest, view: View) -> pb.RangeResponse:
    """Returns the response to a range request, without checking its revision."""
    start, end = interval(request.key, request.range_end)
    kvs = (view.at(request.revision) if request.revision > 0 else view).range(start, end)
    count = len(kvs)
    if request.count_only:
        return pb.RangeResponse(count=count)
    bounds = (
        ("mod_revision", request.min_mod_revision, request.max_mod_revision),
        ("create_revision", request.min_create_revision, request.max_create_revision),
    )
    has_filter = any(low or high for _, low, high in bounds)
    for name, low, high in bounds:
        kvs = [kv for kv in kvs if low <= getattr(kv, name) and (not high or getattr(kv, name) <= high)]
    order = request.sort_order
    if order == pb.RangeRequest.NONE and request.sort_target != pb.RangeRequest.KEY:
        order = pb.RangeRequest.ASCEND
        if request.limit > 0 and not has_filter:
            kvs = kvs[: request.limit + 1]
    if order != pb.RangeRequest.NONE:
        name = ("key", "version", "create_revision", "mod_revision", "value")[request.sort_target]
        kvs = sorted(kvs, key=lambda kv: getattr(kv, name), reverse=order == pb.RangeRequest.DESCEND)
    more = 0 < request.limit < len(kvs)
    if more:
        kvs = kvs[: request.limit]
    if request.keys_only:
        kvs = [kv._replace(value=b"") for kv in kvs]
    return pb.RangeResponse(kvs=[to_proto(kv) for kv in kvs], more=more, count=count)


def _put(request: pb.PutRequest, view: OverlayView) -> pb.PutResponse:
    previous = view.get(request.key)
    value, lease = request.value, request.lease
    if previous is not None:
        value = previous.value if request.ignore_value else value
        lease = previous.lease if request.ignore_lease else lease
    revision = view.next_revision
    view.events[request.key] = KeyValue(
        request.key,
        value,
        previous.create_revision if previous else revision,
        revision,
        previous.version + 1 if previous else 1,
        lease,
    )
    if request.prev_kv and previous is not None:
        return pb.PutResponse(prev_kv=to_proto(previous))
    return pb.PutResponse()


def _delete(request: pb.DeleteRangeRequest, view: OverlayView) -> pb.DeleteRangeResponse:
    kvs = view.range(*interval(request.key, request.range_end))
    for tombstone in delete_keys((kv.key for kv in kvs), view.next_revision):
        view.events[tombstone.key] = tombstone
    prev_kvs = [to_proto(kv) for kv in kvs] if request.prev_kv else []
    return pb.DeleteRangeResponse(deleted=len(kvs), prev_kvs=prev_kvs)


class _Branch(NamedTuple):
    """The branch that a transaction takes: its operations, and the branches of the transactions among them."""

    succeeded: bool
    ops: list[pb.RequestOp]
    nested: list[_Branch]


def _choose_branches(request: pb.TxnRequest, view: View) -> _Branch:
    """Evaluates all comparisons, including those of nested transactions, before anything is written."""
    succeeded = all(_compare_holds(compare, view) for compare in request.compare)
    ops = list(request.success if succeeded else request.failure)
    nested = [
        _choose_branches(op.request_txn, view) for op in ops if op.WhichOneof("request") == "request_txn"
    ]
    return _Branch(succeeded, ops, nested)


def _flat_ops(branch: _Branch) -> list[pb.RequestOp]:
    nested, ops = iter(branch.nested), list[pb.RequestOp]()
    for op in branch.ops:
        ops += _flat_ops(next(nested)) if op.WhichOneof("request") == "request_txn" else [op]
    return ops


def _txn(branch: _Branch, view: OverlayView) -> pb.TxnResponse:
    response, nested = pb.TxnResponse(succeeded=branch.succeeded), iter(branch.nested)
    for op in branch.ops:
        kind, op_response = op.WhichOneof("request"), response.responses.add()
        if kind == "request_range":
            op_response.response_range.CopyFrom(range_response(op.request_range, view))
            op_response.response_range.header.revision = view.revision
        elif kind == "request_put":
            op_response.response_put.CopyFrom(_put(op.request_put, view))
            op_response.response_put.header.revision = view.revision
        elif kind == "request_delete_range":
            op_response.response_delete_range.CopyFrom(_delete(op.request_delete_range, view))
            op_response.response_delete_range.header.revision = view.revision
        else:
            op_response.response_txn.CopyFrom(_txn(next(nested), view))
            op_response.response_txn.header.SetInParent()
    return response


def _check_put(request: pb.PutRequest, view: OverlayView, lease_exists: LeaseExists) -> None:
    if (request.ignore_value or request.ignore_lease) and view.get(request.key) is None:
        raise RequestFails("KeyNotFound")
    if request.lease and not lease_exists(request.lease):
        raise RequestFails("LeaseNotFound")


def _check_revision(revision: int, current: int, compact_revision: int, *, negative_is_newest: bool) -> None:
    """Checks the revision of a range request, in which 0 means the newest revision. If `negative_is_newest` is true, as
    it is outside transactions, a negative number also means the newest revision."""
    if revision > current:
        raise RequestFails("FutureRevision")
    lowest = compact_revision or -1  # etcd's compact revision is -1 before the first compaction
    if revision < lowest and (revision > 0 if negative_is_newest else revision != 0):
        raise RequestFails("Compacted")


_MISSING = KeyValue(b"", b"", 0, 0, 0, 0)


def _compare_holds(compare: pb.Compare, view: View) -> bool:
    if compare.range_end:
        kvs = view.range(*interval(compare.key, compare.range_end))
    else:
        kv = view.get(compare.key)
        kvs = [] if kv is None else [kv]
    if not kvs:
        return compare.target != pb.Compare.VALUE and _matches(compare, _MISSING)
    return all(_matches(compare, kv) for kv in kvs)


def _matches(compare: pb.Compare, kv: KeyValue) -> bool:
    actual: Any
    expected: Any
    if compare.target == pb.Compare.VALUE:
        actual, expected = kv.value, compare.value
    elif compare.target == pb.Compare.VERSION:
        actual, expected = kv.version, compare.version
    elif compare.target == pb.Compare.CREATE:
        actual, expected = kv.create_revision, compare.create_revision
    elif compare.target == pb.Compare.MOD:
        actual, expected = kv.mod_revision, compare.mod_revision
    else:
        actual, expected = kv.lease, compare.lease
    results = {
        pb.Compare.EQUAL: actual == expected,
        pb.Compare.GREATER: actual > expected,
        pb.Compare.LESS: actual < expected,
        pb.Compare.NOT_EQUAL: actual != expected,
    }
    return bool(results[compare.result])
