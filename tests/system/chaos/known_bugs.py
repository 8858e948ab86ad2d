"""Recognizes known bugs of etcd 3.5.1 and 3.4.23 in the violations that the checkers report.

A clean result for kvstore is meaningful only if the same harness finds the known bugs of another store. `make chaos
SERVER=PATH-OF-ETCD` counts how often it finds each one. The numbers are those of etcd's bug reports.
"""

import re

LOST_WRITE = "14370: a single member acknowledges a write before it is on disk, and loses it when killed"
PROGRESS_AHEAD = "15220: progress is reported ahead of events that are still to come"
DELETE_MISSING = "18089, 19179: a watch from the compacted revision does not receive the delete made there"
FUTURE_WATCH = "20221: a watch from a future revision is told of an earlier one"


def kinds(violations, history, size):
    """Returns the set of recognize() results. A lost write also causes a "log" violation, which is not reported
    separately."""
    names = {recognize(violation, history, size) for violation in violations}
    return names - {"log"} if LOST_WRITE in names else names


def recognize(violation, history, size):
    """Returns the known bug that matches the violation, or else the violation's name. `size` is the number of
    members."""
    text = str(violation)
    if violation.name == "watch bookmark" and "but the watch starts at" in text:
        return FUTURE_WATCH
    missing_deletion = re.search(r"mod_revision=(\d+), version=0", text)
    if violation.name in ("watch bookmark", "watch reliable", "watch atomic"):
        compact_revisions = {each.revision for each in history.compactions} if history else set()
        if missing_deletion and int(missing_deletion[1]) in compact_revisions:
            return DELETE_MISSING
        if violation.name == "watch bookmark" and "came before" in text:
            return PROGRESS_AHEAD
    if size == 1 and violation.name in ("lost", "real time"):
        return LOST_WRITE
    return violation.name
