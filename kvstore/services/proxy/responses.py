"""Counts what the visitors of a service get, whether an instance or the proxy has responded. Pure."""

from collections import deque
from typing import Final

DURATION_BOUNDS_S: Final = [0.005, 0.025, 0.1, 0.25, 1.0, 2.5, 10.0, 60.0]
"""The upper bounds of the histogram. They are few, because each is a series of every service."""
RECENT_S: Final = 300
"""The seconds for which `kvctl status` reports a failed request."""
_SAMPLE_S: Final = 10  # the precision of RECENT_S
PATIENCE_S: Final = 10
"""The seconds without any response after which a request that its visitor abandons counts as failed."""
ABANDONED_CAUSE: Final = (
    f"visitors gave up after {PATIENCE_S} s or more without a response (normal for long polls)"
)
ABORTED: Final = 0
"""The class of a request whose client has disconnected before the response was complete."""


class Responses:
    """The counts since the start. Recent counts are differences from samples, which are taken only if a request ends,
    so that an idle service costs nothing."""

    def __init__(self) -> None:
        self.count = 0
        self.by_class = [0] * 10  # by the first digit of the status, or ABORTED
        self.by_duration = [0] * (len(DURATION_BOUNDS_S) + 1)
        self.total_duration_s = 0.0
        self.cause = ""  # of the latest failure
        self.failure_count = 0
        self.abandoned_count = 0  # a part of the failures
        self._failed_at = float("-inf")  # for any other cause
        self._samples: deque[tuple[float, int, int]] = deque(maxlen=RECENT_S // _SAMPLE_S + 1)
        self._next_sample_at = float("-inf")

    def add(self, status_class: int, duration_s: float, now: float) -> None:
        if now >= self._next_sample_at:
            self._samples.append((now, self.count, self.failure_count))
            self._next_sample_at = now + _SAMPLE_S
        self.count += 1
        self.by_class[status_class] += 1
        self.total_duration_s += duration_s
        position = 0
        while position < len(DURATION_BOUNDS_S) and duration_s > DURATION_BOUNDS_S[position]:
            position += 1
        self.by_duration[position] += 1

    def mark_failed(self, cause: str, now: float) -> None:
        """Records that the request that was added last has failed."""
        self.failure_count += 1
        self.cause, self._failed_at = cause, now

    def mark_abandoned(self, now: float) -> None:
        """Records that the visitor of the request that was added last has given up after PATIENCE_S. A site's long
        polls must not hide its other recent failures, so those keep their cause."""
        self.failure_count += 1
        self.abandoned_count += 1
        if now - self._failed_at > RECENT_S:
            self.cause = ABANDONED_CAUSE

    def recent(self, now: float) -> tuple[int, int]:
        """Returns the number of requests that have ended within RECENT_S, and the number of those that have failed."""
        for sampled_at, count, failure_count in self._samples:
            if sampled_at >= now - RECENT_S:
                return self.count - count, self.failure_count - failure_count
        return 0, 0
