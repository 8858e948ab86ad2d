"""Runs all checkers on one history."""

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import takewhile

from kvstore.guarantees import leases, linearizability, watches
from kvstore.guarantees.history import History, Operation, Received, Violation
from kvstore.guarantees.linearizability import makes_revision
from kvstore.guarantees.timeline import Timeline


def check(history: History) -> Counter[str]:
    """Returns how many operations, watch events and leases were checked. Raises the first Violation."""
    counts = Counter(operations=0, watch_events=0, leases=0)
    for violation in find_violations(history, counts):
        raise violation
    return counts


def find_violations(history: History, counts: Counter[str]) -> list[Violation]:
    """Returns the violations from all checkers, so that one does not hide another. Adds the numbers of checked items to
    `counts`."""
    violations = _lost_writes(history)
    if history.log_ends_at is not None:
        history = _up_to(history, history.log_ends_at)
    try:
        timeline = Timeline(history.log, shared=history.shared)
    except Violation as violation:
        return [*violations, violation]
    checks: list[tuple[str, Callable[[], int]]] = [
        ("operations", lambda: linearizability.check(history, timeline)),
    ]
    if history.log_ends_at is None:  # Otherwise the revision in which a lease ended may be missing.
        checks.append(("leases", lambda: leases.check(history, timeline)))
    for watch in history.watches:
        with_one_watch = replace(history, watches=[watch])
        checks.append(("watch_events", partial(watches.check, with_one_watch, timeline)))
    for name, check in checks:
        try:
            counts[name] += check()
        except Violation as violation:
            violations.append(violation)
    return violations


def _up_to(history: History, last: int) -> History:
    """Returns the history without the responses that depend on a revision after `last`."""

    def is_covered(received: Received) -> bool:
        return received.response.header.revision <= last

    return replace(
        history,
        log=[revision for revision in history.log if revision.number <= last],
        operations=[
            op for op in history.operations if op.is_unknown or (op.succeeded and op.revision <= last)
        ],
        watches=[
            replace(watch, responses=list(takewhile(is_covered, watch.responses)), complete=False)
            for watch in history.watches
        ],
    )


def _lost_writes(history: History) -> list[Violation]:
    """Finds writes whose revision was reused by a later write. This works even if the log is inconsistent."""
    writers: dict[int, Operation] = {}
    violations = []
    for operation in history.operations:
        if makes_revision(operation):
            first = writers.setdefault(operation.revision, operation)
            if first is not operation:
                violations.append(Violation("lost", f"{first}, and then {operation}"))
    return violations
