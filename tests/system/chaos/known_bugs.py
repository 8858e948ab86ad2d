"""Bugs of etcd 3.5.1 and 3.4.23 by what the checkers say of them.

A harness that finds nothing in our own store is worth something only if it finds what is known to be wrong in another
one: `make chaos SERVER=PATH-OF-ETCD` counts how often each was found.
"""

import re

LOST_WRITE = "14370: a single member acknowledges a write before it is on disk, and loses it when killed"
PROGRESS_AHEAD = "15220: progress is reported ahead of events that are still to come"
DELETE_MISSING = "18089, 19179: a watch from the compacted revision does not receive the delete made there"
FUTURE_WATCH = "20221: a watch from a future revision is told of an earlier one"


def kinds(violations, history, size):
    """Returns what recognize() says of each. A lost write also leaves a log that contradicts itself."""
    found = {recognize(each, history, size) for each in violations}
    return found - {"log"} if LOST_WRITE in found else found


def recognize(violation, history, size):
    """Returns the known bug, or the name of the violation where it looks like none. size: of the cluster."""
    text = str(violation)
    if violation.name == "watch bookmark" and "but the watch starts at" in text:
        return FUTURE_WATCH
    missing = re.search(r"mod_revision=(\d+), version=0", text)
    if violation.name in ("watch bookmark", "watch reliable", "watch atomic"):
        compacted = {each.revision for each in history.compactions} if history else set()
        if missing and int(missing[1]) in compacted:
            return DELETE_MISSING
        if violation.name == "watch bookmark" and "came before" in text:
            return PROGRESS_AHEAD
    if size == 1 and violation.name in ("lost", "real time"):
        return LOST_WRITE
    return violation.name
