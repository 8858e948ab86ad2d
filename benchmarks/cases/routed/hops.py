"""The hops from ready to routed, computed from log lines. Pure.

    event         what happens                               where its time comes from
    signal        the server sends READY=1                   its clock, just before
    heard         kvctl announce receives it                 its line "ready after"
    acknowledged  the store confirms the announcement        its line "announced"
    event         the router receives the instance           its line "1 ready: +one"
    configured    the proxy has accepted the instance        the router's line; if it has none, as `event`
    answered      the first response through the proxy         the client's clock

The programs write these times to the microsecond in their normal log lines (kvstore/services/readiness/console.py).
Routing does not wait for `acknowledged`, so that is not a hop on the way to the first response.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from kvstore.services.readiness.console import parse_line

MARKS = ("heard", "acknowledged", "event", "configured", "answered")
WAY = ("heard", "event", "configured", "answered")
NAMES = {
    "heard": "READY=1 → received by kvctl announce",
    "acknowledged": "READY=1 → announcement acknowledged",
    "event": "READY=1 → event at the router",
    "configured": "READY=1 → proxy configured",
    "answered": "READY=1 → first response",
}
STEPS = {
    "heard": "signal → received",
    "event": "received → event at the router",
    "configured": "event → proxy configured",
    "answered": "configured → first response",
}


class MissingLine(Exception):
    """A program did not write the expected line in this round."""


@dataclass(frozen=True, slots=True)
class Timestamps:
    """The times of one round, in nanoseconds of the monotonic clock."""

    signal: int
    heard: int
    acknowledged: int
    event: int
    configured: int
    answered: int

    def since_signal_ms(self) -> dict[str, float]:
        """Returns milliseconds since the signal. The router may write its line late, but an answer proves that the
        proxy was configured before."""
        configured = min(self.configured, self.answered)
        moments = {
            "heard": self.heard,
            "acknowledged": self.acknowledged,
            "event": self.event,
            "configured": configured,
            "answered": self.answered,
        }
        return {name: (at - self.signal) / 1e6 for name, at in moments.items()}


def line_time(lines: Iterable[str], pattern: str, offset_ns: int) -> int:
    """Returns the time of the first line with the pattern, on the monotonic clock. offset_ns: how far the wall clock
    is ahead of that. Raises MissingLine."""
    for line in lines:
        parsed = parse_line(line)
        if parsed is not None and re.search(pattern, parsed[1]):
            return round(parsed[0] * 1e9) - offset_ns
    raise MissingLine(f"no line with {pattern!r}")


def hop_durations(medians: Mapping[str, float], way: Sequence[str] = WAY) -> dict[str, float]:
    """Returns the duration of each hop in milliseconds. medians: time since the signal at the end of each hop. The
    medians of two hops can be in the wrong order; the duration is 0 then."""
    taken: dict[str, float] = {}
    reached = 0.0
    for name in way:
        taken[name] = max(0.0, medians[name] - reached)
        reached = max(reached, medians[name])
    return taken
