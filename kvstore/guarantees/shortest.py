"""Reduces a history to the smallest part that shows a violation, formatted for a report."""

import bisect
import re
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace

from kvstore.guarantees.all_checkers import find_violations
from kvstore.guarantees.history import FOREVER, History, Operation, Violation, WatchRecord, shorten
from kvstore.guarantees.linearizability import makes_revision
from kvstore.pb.etcdserverpb_pb2 import WatchResponse

TEXT_MAX = 160
RESPONSES_SHOWN = 2
"""The number of a watch's responses to show in addition to the first."""


def shortest(history: History, violation: Violation) -> list[str]:
    """Returns the lines of a report, in chronological order. They show a minimal set of RPCs that still triggers the
    violation, the last responses of the affected watch, and the RPCs that wrote the revisions that the violation
    mentions."""

    def reproduces(operations: Sequence[Operation], watches: Sequence[WatchRecord] = ()) -> bool:
        part = replace(history, operations=list(operations), watches=list(watches))
        return str(violation) in map(str, find_violations(part, Counter()))

    lines: list[tuple[int, str]] = []
    minimal_operations: Sequence[Operation] = ()
    if reproduces(history.operations):
        minimal_operations = reduce(history.operations, reproduces)
    else:
        for watch in history.watches:
            if reproduces((), [watch]):
                lines = _end_of_watch(watch, lambda part: reproduces((), [part]))
                break
    mentioned_revisions = {
        int(number) for number in re.findall(r"(?:(?<!create_)revision[= ]|progress )(\d+)", str(violation))
    }
    writers = [op for op in history.operations if makes_revision(op) and op.revision in mentioned_revisions]
    operations_by_id = {id(op): op for op in (*minimal_operations, *writers)}
    lines += [(op.invoked, _describe_operation(op)) for op in operations_by_id.values()]
    return [line for _, line in sorted(lines)]


def reduce(
    operations: Sequence[Operation], reproduces: Callable[[Sequence[Operation]], bool]
) -> Sequence[Operation]:
    """Removes ever smaller parts of the operations for as long as `reproduces` stays true (delta debugging)."""
    part_count = 2
    while len(operations) > 1:
        size = -(-len(operations) // part_count)
        for start in range(0, len(operations), size):
            remaining_operations = [*operations[:start], *operations[start + size :]]
            if reproduces(remaining_operations):
                operations, part_count = remaining_operations, max(2, part_count - 1)
                break
        else:
            if size == 1:
                break
            part_count *= 2
    return operations


def _end_of_watch(watch: WatchRecord, reproduces: Callable[[WatchRecord], bool]) -> list[tuple[int, str]]:
    """Returns (sequence number, line) for the watch's request, its first response, and the last responses up to the
    violation."""
    responses = watch.responses
    count = bisect.bisect_left(
        range(len(responses)),
        True,
        key=lambda n: reproduces(replace(watch, responses=responses[:n], complete=False)),
    )
    lines = [(watch.requested, f"{watch.name} [{watch.requested}] watches ({shorten(watch.request)})")]
    for i in sorted({0, *range(max(0, count - RESPONSES_SHOWN), count)}):
        sent = responses[i].sent
        lines.append(
            (sent, f"{watch.name} [{sent}] answer {i + 1}: {_describe_response(responses[i].response)}")
        )
    return lines


def _describe_operation(operation: Operation) -> str:
    outcome = operation.error or f"revision {operation.revision}"
    text = shorten(operation.request)[:TEXT_MAX]
    moments = f"[{operation.invoked}..{'' if operation.returned == FOREVER else operation.returned}]"
    return f"{operation.client} {moments} {type(operation.request).__name__}({text}) -> {outcome}"


def _describe_response(response: WatchResponse) -> str:
    if response.created or response.canceled:
        return f"{'created' if response.created else 'cancelled'} at revision {response.header.revision}"
    if not response.events:
        return f"progress {response.header.revision}"
    first, last = response.events[0].kv.mod_revision, response.events[-1].kv.mod_revision
    return f"{len(response.events)} events of revisions {first} to {last}"
