"""Combines the traces of all members (KVSTORE_TRACE) into the stages of each put. Pure."""

from bisect import bisect_left
from dataclasses import dataclass, field
from itertools import pairwise

STAGES = (
    "in",  # the request was read from the client's socket
    "proposed",
    "appended",  # in the leader's log, in memory
    "sent",  # to the followers
    "received",  # by the follower that acknowledged first
    "synced there",
    "replied",  # by that follower
    "acked",  # read by the leader
    "committed",
    "applied",
    "out",  # the response was written to the client's socket
)
HOPS = tuple(pairwise(STAGES))
PARALLEL_HOPS = (("appended", "synced"), ("applied", "watched"))
"""The hops that run in parallel to STAGES: the leader's own sync, and the event to a watcher."""
TOTAL = ("in", "out")

PutTimes = dict[str, int]
"""Timestamps of one put in ns, by stage. Missing stages are left out."""


@dataclass(slots=True)
class Member:
    """The trace of one member. `at` has timestamps by event kind and log index, and `watches` has them by revision."""

    id: str = ""
    at: dict[str, dict[int, int]] = field(default_factory=dict)
    replies: list[tuple[int, int]] = field(default_factory=list)
    acks: dict[str, list[tuple[int, int]]] = field(default_factory=dict)
    puts: list[tuple[int, ...]] = field(default_factory=list)
    watches: dict[int, int] = field(default_factory=dict)


def read(lines):
    """Parses the trace of one member. Raises ValueError for an invalid line, except the last, which may be cut
    off."""
    member = Member()
    for line in lines:
        if not line.endswith("\n"):
            break
        kind, *words = line.split()
        if kind == "member":
            member.id = words[0]
        elif kind == "put":
            member.puts.append(tuple(map(int, words)))
        elif kind == "watch":
            member.watches.setdefault(int(words[0]), int(words[1]))
        elif kind == "reply":
            _confirm(member.replies, int(words[0]), int(words[1]))
        elif kind == "ack":
            _confirm(member.acks.setdefault(words[0], []), int(words[1]), int(words[2]))
        elif kind in ("append", "send", "receive", "sync", "commit"):
            first, last, at = map(int, words)
            stamps = member.at.setdefault(kind, {})
            for index in range(first, last + 1):
                stamps.setdefault(index, at)
        else:
            raise ValueError(f"not a line of a trace: {line!r}")
    return member


def _confirm(confirmations, index, at):
    """Adds a confirmation only if it advances the index, because _first() needs ascending order. A follower may
    respond with a lower index than before, for example during a change of leader."""
    if not confirmations or index > confirmations[-1][0]:
        confirmations.append((index, at))


def combine(members, since=0, until=1 << 62):
    """Returns the stages of each complete put whose request was received between since and until."""
    by_id = {member.id: member for member in members}
    watched = {}
    for member in members:
        for revision, at in member.watches.items():
            watched[revision] = min(at, watched.get(revision, at))
    entries = {}
    puts = []
    for origin in members:
        for index, revision, received_at, proposed, applied, out in origin.puts:
            if not since <= received_at <= until:
                continue
            entry = entries.get(index)
            if entry is None:
                entry = entries[index] = _entry(members, by_id, index)
            times = {"in": received_at, "proposed": proposed, **entry, "applied": applied, "out": out}
            if revision in watched:
                times["watched"] = watched[revision]
            if all(stage in times for stage in STAGES):
                puts.append(times)
    return puts


def _entry(members, by_id, index):
    """Returns the timestamps that all puts of one log entry share."""
    times = {}
    leader = next((member for member in members if index in member.at.get("append", {})), None)
    if leader is None:
        return times
    for stage, kind in (
        ("appended", "append"),
        ("sent", "send"),
        ("committed", "commit"),
        ("synced", "sync"),
    ):
        if (at := leader.at.get(kind, {}).get(index)) is not None:
            times[stage] = at
    acks = [
        (at, name)
        for name, confirmations in leader.acks.items()
        if (at := _first(confirmations, index)) is not None
    ]
    if not acks:
        return times
    times["acked"], name = min(acks)
    follower = by_id.get(name)
    if follower is None:
        return times
    for stage, kind in (("received", "receive"), ("synced there", "sync")):
        if (at := follower.at.get(kind, {}).get(index)) is not None:
            times[stage] = at
    if (at := _first(follower.replies, index)) is not None:
        times["replied"] = at
    return times


def _first(confirmations, index):
    """Returns the first time at which everything up to index was confirmed. `confirmations` has (index, time) pairs
    in ascending order."""
    position = bisect_left(confirmations, (index, 0))
    return confirmations[position][1] if position < len(confirmations) else None


def durations_us(puts, first, last):
    """Returns the µs between two stages, for each put that has both."""
    return [(times[last] - times[first]) / 1e3 for times in puts if first in times and last in times]
