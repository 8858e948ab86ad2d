"""A linearizability checker that runs in O(n log n) time. Every response includes a revision, so the order of the
writes is known, and no search over orders (as in Porcupine or Knossos) is needed. It checks these properties:

  real time    an operation sees every revision that any client knew of before it was invoked, and a write takes
               effect between its invocation and its response
  answers      a response is what the model (model.py) returns for the request at that revision
  lost         the revision that a write reported contains exactly that write
  unexplained  every revision was caused by an acknowledged write, by a write of unknown outcome (each at most once),
               or by the end of a lease
  compaction   a read does not return revisions that were compacted before it was invoked

Serializable reads may be stale, so the first property does not apply to them.

Times and moments in this module are sequence numbers of events (history.py), not seconds.
"""

import bisect
from collections.abc import Iterable
from typing import Any

from kvstore.guarantees.history import History, KeyValue, Operation, Violation, shorten
from kvstore.guarantees.model import RequestFails, evaluate, interval
from kvstore.guarantees.timeline import FIRST_REVISION, Timeline
from kvstore.pb import etcdserverpb_pb2 as pb

_KEY_REQUESTS = (pb.PutRequest, pb.DeleteRangeRequest, pb.RangeRequest, pb.TxnRequest)
_READ_ERRORS = ("Compacted", "FutureRevision", "KeyNotFound")


def check(history: History, timeline: Timeline) -> int:
    """Returns the number of operations checked. Raises Violation."""
    _check_real_time(history.operations)
    writers: dict[int, Operation] = {}
    unknown_writes: list[Operation] = []
    lower_bounds = _lower_bounds(history.operations)
    clock = _RevisionClock(history)
    compactions_by_time = _acknowledged_compactions(history.operations)
    checked = 0
    for operation, lower_bound in zip(history.operations, lower_bounds, strict=True):
        if operation.succeeded:
            checked += 1
            if operation.revision > clock.number_at(operation.returned):
                raise Violation("real time", f"{operation} names a revision that did not exist yet")
            if isinstance(operation.request, _KEY_REQUESTS):
                _check_response(operation, timeline, writers)
                _check_not_compacted(operation, compactions_by_time)
        elif operation.is_unknown and _may_write(operation.request):
            unknown_writes.append(operation)
        elif operation.error in _READ_ERRORS:
            checked += 1
            _check_error(operation, lower_bound, clock, timeline)
    _match_unexplained(history, timeline, writers, unknown_writes)
    return checked


def makes_revision(operation: Operation) -> bool:
    """Whether the response shows that this operation created a revision."""
    request, response = operation.request, operation.response
    if not operation.succeeded:
        return False
    if isinstance(request, pb.PutRequest):
        return True
    if isinstance(request, pb.DeleteRangeRequest):
        return bool(response.deleted)
    return isinstance(request, pb.TxnRequest) and _txn_wrote(response)


def _txn_wrote(response: pb.TxnResponse) -> bool:
    for op_response in response.responses:
        kind = op_response.WhichOneof("response")
        if kind == "response_put":
            return True
        if kind == "response_delete_range" and op_response.response_delete_range.deleted:
            return True
        if kind == "response_txn" and _txn_wrote(op_response.response_txn):
            return True
    return False


def _may_write(request: Any) -> bool:
    if isinstance(request, pb.TxnRequest):
        ops = [*request.success, *request.failure]
        return any(op.WhichOneof("request") != "request_range" for op in ops)
    return isinstance(request, (pb.PutRequest, pb.DeleteRangeRequest))


def _is_serializable(request: Any) -> bool:
    if isinstance(request, pb.RangeRequest):
        return request.serializable
    if isinstance(request, pb.TxnRequest):
        ops = [*request.success, *request.failure]
        return all(
            op.WhichOneof("request") == "request_range" and op.request_range.serializable for op in ops
        )
    return False


# Real time


def _lower_bounds(operations: list[Operation]) -> list[int]:
    """Returns, for each operation, the highest revision in any response before its invocation."""
    bounds = [0] * len(operations)
    # (time of the response, its revision), in the order of time.
    responses = sorted((op.returned, op.revision) for op in operations if op.succeeded)
    highest = next_response = 0
    for number in sorted(range(len(operations)), key=lambda i: operations[i].invoked):
        while next_response < len(responses) and responses[next_response][0] < operations[number].invoked:
            highest = max(highest, responses[next_response][1])
            next_response += 1
        bounds[number] = highest
    return bounds


def _check_real_time(operations: list[Operation]) -> None:
    for operation, lower_bound in zip(operations, _lower_bounds(operations), strict=True):
        if not operation.succeeded or _is_serializable(operation.request):
            continue
        min_revision = lower_bound + makes_revision(operation)
        if operation.revision < min_revision:
            raise Violation("real time", f"{operation}, after a response had revision {lower_bound}")


class _RevisionClock:
    """Maps a point in the run to the newest revision that existed at that point."""

    def __init__(self, history: History) -> None:
        self._orders = [revision.order for revision in history.log]
        self._numbers = [FIRST_REVISION, *(revision.number for revision in history.log)]
        for before, after in zip(self._orders, self._orders[1:], strict=False):
            if after < before:
                raise Violation("log", "revisions were not created in order")

    def number_at(self, order: int) -> int:
        """Returns the newest revision at that moment."""
        return self._numbers[bisect.bisect_left(self._orders, order)]


# Responses


def _check_response(operation: Operation, timeline: Timeline, writers: dict[int, Operation]) -> None:
    revision = operation.revision
    if not makes_revision(operation):
        expected = _expected(operation, timeline, revision)
        if expected.events:
            raise Violation("answers", f"{operation} should have written {expected.events}")
    else:
        entry = timeline.revision_at(revision)
        if entry is None:
            raise Violation("lost", f"{operation}, and there is no such revision")
        if not operation.invoked <= entry.order <= operation.returned:
            raise Violation("real time", f"{operation} happened at {entry.order}")
        expected = _expected(operation, timeline, revision - 1)
        if expected.events != entry.events:
            raise Violation("lost", f"{operation} and revision {revision} is {entry.events}")
        other = writers.setdefault(revision, operation)
        if other is not operation:
            raise Violation("unexplained", f"{operation} and {other} created the same revision")
    if expected.response != operation.response:
        raise Violation("answers", f"{operation} instead of {shorten(expected.response)}")


def _expected(operation: Operation, timeline: Timeline, revision: int) -> Any:
    try:
        return evaluate(operation.request, timeline.at(revision), lambda lease: True)
    except RequestFails as failure:
        raise Violation("answers", f"{operation} instead of {failure.args[0]}") from None


def _acknowledged_compactions(operations: list[Operation]) -> list[tuple[int, int]]:
    """Returns (time of the response, highest compacted revision by then), ascending."""
    compactions: list[tuple[int, int]] = []
    highest = 0
    acknowledged = [op for op in operations if op.succeeded and isinstance(op.request, pb.CompactionRequest)]
    for operation in sorted(acknowledged, key=lambda op: op.returned):
        highest = max(highest, operation.request.revision)
        compactions.append((operation.returned, highest))
    return compactions


def _check_not_compacted(operation: Operation, compactions_by_time: list[tuple[int, int]]) -> None:
    """A linearizable read of an old revision fails if that revision was compacted before the read was invoked."""
    request = operation.request
    if not isinstance(request, pb.RangeRequest) or request.serializable or request.revision <= 0:
        return
    earlier_compactions = [
        revision for returned, revision in compactions_by_time if returned < operation.invoked
    ]
    if earlier_compactions and earlier_compactions[-1] > request.revision:
        raise Violation(
            "compaction", f"{operation} reads below {earlier_compactions[-1]}, which is compacted"
        )


def _check_error(operation: Operation, lower_bound: int, clock: _RevisionClock, timeline: Timeline) -> None:
    """Checks that an error was correct at some point between the invocation and the response."""
    request, error = operation.request, operation.error
    if not isinstance(request, (pb.PutRequest, pb.RangeRequest)):
        return
    upper_bound = clock.number_at(operation.returned)
    low = 0 if _is_serializable(request) else max(lower_bound, FIRST_REVISION)
    if error == "FutureRevision":
        if isinstance(request, pb.RangeRequest) and request.revision <= low:
            raise Violation("answers", f"{operation}, but revision {low} already existed")
    elif error == "KeyNotFound" and isinstance(request, pb.PutRequest):
        key = request.key
        if all(
            timeline.version_at(key, revision)
            for revision in _revisions_of_key(timeline, key, low, upper_bound)
        ):
            raise Violation("answers", f"{operation}, but the key existed throughout the request")
    elif error == "Compacted" and isinstance(request, pb.RangeRequest):
        if request.revision >= upper_bound:
            raise Violation("answers", f"{operation}, but that revision cannot have been compacted")


def _revisions_of_key(timeline: Timeline, key: bytes, low: int, high: int) -> Iterable[int]:
    """Yields low, and the revisions up to high that changed the key."""
    yield low
    for revision in timeline.between(low + 1, high):
        if any(kv.key == key for kv in revision.events):
            yield revision.number


# Every revision has a cause


def _match_unexplained(
    history: History, timeline: Timeline, writers: dict[int, Operation], unknown_writes: list[Operation]
) -> None:
    """Matches each revision that no response explains with the end of a lease or with a write of unknown outcome.

    `writers` maps a revision to the operation that reported it, and `unknown_writes` lists the writes of
    unknown outcome."""
    lease_end_revisions = {end.revision for end in history.lease_ends}
    unreported = [entry for entry in history.log if entry.events and entry.number not in writers]
    unexplained = [entry for entry in unreported if entry.number not in lease_end_revisions]
    for number in lease_end_revisions:
        if number in writers:
            raise Violation(
                "unexplained", f"{writers[number]} and the end of a lease created the same revision"
            )
    candidates: dict[int, list[int]] = {}
    for revision in unexplained:
        candidates[revision.number] = [
            write
            for write, operation in enumerate(unknown_writes)
            if operation.invoked < revision.order
            and _may_write_key(operation.request, revision.events[0].key)  # a cheap filter
            and _would_write(operation, timeline, revision.number) == revision.events
        ]
    revision_by_write: dict[int, int] = {}
    for number, options in candidates.items():
        if not _assign(number, options, candidates, revision_by_write, set()):
            entry = timeline.revision_at(number)
            events = entry.events if entry is not None else ()
            raise Violation("unexplained", f"no request explains revision {number}: {events}")


def _assign(
    number: int,
    options: list[int],
    candidates: dict[int, list[int]],
    revision_by_write: dict[int, int],
    tried: set[int],
) -> bool:
    """Assigns a write to revision `number`, moving earlier assignments if necessary (bipartite matching by
    augmenting paths). `candidates` maps a revision to the writes that could have caused it, and
    `revision_by_write` maps a write to its revision."""
    for write in options:
        if write in tried:
            continue
        tried.add(write)
        rival_revision = revision_by_write.get(write)
        if rival_revision is None or _assign(
            rival_revision, candidates[rival_revision], candidates, revision_by_write, tried
        ):
            revision_by_write[write] = number
            return True
    return False


def _may_write_key(request: Any, key: bytes) -> bool:
    if isinstance(request, pb.PutRequest):
        return request.key == key
    if isinstance(request, pb.DeleteRangeRequest):
        start, end = interval(request.key, request.range_end)
        return key >= start and (end is None or key < end)
    if isinstance(request, pb.TxnRequest):
        for op in (*request.success, *request.failure):
            kind = op.WhichOneof("request")
            if kind is not None and _may_write_key(getattr(op, kind), key):
                return True
    return False


def _would_write(operation: Operation, timeline: Timeline, number: int) -> tuple[KeyValue, ...]:
    """Returns the versions that the operation would have written as revision `number`."""
    try:
        return evaluate(operation.request, timeline.at(number - 1), lambda lease: True).events
    except RequestFails:
        return ()
