"""Resolves a wall-clock time to a log index in a history. This module performs no I/O of its own.

The requested time is interpreted by the cluster's clock. Timestamps normally increase, so they cross the requested time
once, and the target is the last entry before the crossing. An entry with exactly the requested time is excluded, so the
time of a mistake in `kvctl log` selects the state before that mistake. If a clock jumped, the timestamps cross the
requested time several times or skip it. The result is then a list of candidates for the operator, never a guess.

Each crossing is called a *cut*. A *span* is a base snapshot and the gapless log that follows it.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from kvstore.member.archive.entries import Stamped
from kvstore.member.archive.layout import Heartbeat, History, Segment, Span
from kvstore.member.archive.tracker import CLOCK_TOLERANCE_MS


@dataclass(slots=True)
class Cut:
    """A place in the log at which the timestamps cross the requested time. `last` is the index of the last entry before
    the crossing."""

    last: int
    is_certain: bool
    """Whether the cluster's clock is known to have shown the requested time here, and not to have jumped over
    it."""
    next_ms: int | None
    """The next timestamp, or None if the archive has a gap or ends here."""


def find_cuts(history: History, at_ms: int, read: Callable[[Segment], Iterable[Stamped]]) -> list[Cut]:
    """Returns the places at which the timestamps of a history cross `at_ms`, in log order. Reads only the segments near
    those places."""
    search = _Search(at_ms)
    for span in history.spans():
        search.begin(span)
        last_visited = span.base.last
        for segment in span.segments:
            if not search.skip(segment):
                for entry, time_ms, is_uncertain in read(segment):
                    if entry.index > last_visited:
                        search.visit(entry.index, time_ms, is_uncertain)
            last_visited = segment.last
        end = span.end
        if isinstance(end, Heartbeat) or (history.is_format_1 and span.segments):
            search.visit_end(end.last, end.time_ms, isinstance(end, Heartbeat) and end.is_uncertain)
        search.is_covered = span.covers_time
    search.end()
    return search.cuts


def resolved(cuts: list[Cut]) -> int | None:
    """Returns the index that includes every write before the requested time and no later write, or None if unknown.

    An earlier uncertain cut does not matter: the clock only jumped over the requested time there, and actually showed
    that time later."""
    return cuts[-1].last if cuts and [cut for cut in cuts if cut.is_certain] == cuts[-1:] else None


class _Search:
    """Collects the cuts while the timestamps of a history are visited in log order."""

    def __init__(self, at_ms: int) -> None:
        self.cuts: list[Cut] = []
        self.is_covered = False
        """Span.covers_time of the last visited span: whether that span can be restored to a point in time."""
        self._at_ms = at_ms
        self._last_included: int | None = None
        """The last visited index, if it belongs to the state at the requested time."""
        self._previous_ms = 0
        self._cuts_before_span = 0

    def begin(self, span: Span) -> None:
        if span.base.time_ms > self._at_ms:
            self.end()
        self._last_included = span.base.last if span.base.time_ms <= self._at_ms else None
        self._previous_ms, self._cuts_before_span = span.base.time_ms, len(self.cuts)

    def end(self) -> None:
        if self._last_included is not None:
            self.cuts.append(
                Cut(self._last_included, self.is_covered and self._previous_ms == self._at_ms, None)
            )

    def skip(self, segment: Segment) -> bool:
        """Skips a segment, and returns True, if its name shows that its timestamps do not cross the requested time."""
        if self._last_included is not None and segment.latest_ms < self._at_ms:
            self._last_included = segment.last
        elif self._last_included is None and segment.earliest_ms > self._at_ms:
            self._check_last_cut(segment.earliest_ms)
        else:
            return False
        self._previous_ms = segment.time_ms
        return True

    def visit_end(self, index: int, time_ms: int, is_uncertain: bool) -> None:
        """Visits the end of a span: no entry after `index` was written until `time_ms`."""
        if self._last_included is not None and time_ms == self._at_ms:
            self._last_included, self._previous_ms = index, time_ms
        else:
            self.visit(index, time_ms, is_uncertain)

    def visit(self, index: int, time_ms: int, is_uncertain: bool) -> None:
        if time_ms < self._at_ms:
            is_skew = self._previous_ms - time_ms <= CLOCK_TOLERANCE_MS
            if self._last_included is None and is_skew and len(self.cuts) > self._cuts_before_span:
                self.cuts.pop()  # Members' clocks differ slightly; the later cut includes more writes.
            self._last_included = index
        elif self._last_included is not None:
            self.cuts.append(
                Cut(self._last_included, not is_uncertain or self._previous_ms == self._at_ms, time_ms)
            )
            self._last_included = None
        else:
            self._check_last_cut(time_ms)
        self._previous_ms = time_ms

    def _check_last_cut(self, later_ms: int) -> None:
        """Marks the last cut as uncertain if a later timestamp shows that the clock was ahead at that cut."""
        if self.cuts and (next_ms := self.cuts[-1].next_ms) and later_ms < next_ms - CLOCK_TOLERANCE_MS:
            self.cuts[-1].is_certain = False
