"""Describes this host's latest hourly snapshot. Pure."""

from typing import Any, NamedTuple

from kvstore.up.decisions import MEMBER
from kvstore.up.report.facts import Facts

OVERDUE_S = 3 * 3600
"""The age from which a snapshot is reported although no attempt has failed, as when its volume hangs."""


class Backup(NamedTuple):
    entry: dict[str, Any] | None  # None on a host without a member
    problems: list[str]
    warnings: list[str]


def backup(facts: Facts, now_ms: int) -> Backup:
    """A failure is only a warning unless the operator has chosen a directory, because many hosts rely on an archive."""
    if (details := facts.snapshots) is None or facts.part(MEMBER) is None:
        return Backup(None, [], [])
    path, age_s, reason = None, None, details.problem
    if details.name:
        path, age_s = f"{details.directory}/{details.name}", max(round(now_ms / 1000 - details.current_s), 0)
        summary = f"The latest snapshot is {_duration(age_s)} old: {path}"
        if age_s >= OVERDUE_S and not reason:
            reason = f"none has been saved for {_duration(age_s)}"
    elif details.directory:
        summary = f"There is no snapshot yet. Hourly snapshots are saved in {details.directory}"
    else:
        summary = "Hourly snapshots are off."
    entry = {"directory": details.directory or None, "path": path, "age_seconds": age_s, "summary": summary}
    remedy = "remove the cause, or pass --snapshot-dir or --no-snapshots to `kvctl up`"
    remarks = [f"cannot save the hourly snapshot: {reason}; {remedy}"] if reason else []
    # A host that was off has an old snapshot until its first attempt.
    return Backup(entry, remarks, []) if details.is_chosen and details.problem else Backup(entry, [], remarks)


def _duration(seconds: int) -> str:
    if seconds < 2 * 3600:
        return f"{seconds // 60} min"
    return f"{seconds // 3600} h" if seconds < 2 * 86_400 else f"{seconds // 86_400} days"
