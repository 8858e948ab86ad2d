"""Virtual time and randomness: one queue of events and one seeded generator. A simulation has no other input."""

import hashlib
import heapq
from collections import Counter
from dataclasses import dataclass, field
from random import Random


@dataclass
class Outcome:
    """The result of one schedule."""

    seed: int
    violation: str = ""  # the message of the failed check, or ""
    counts: Counter[str] = field(default_factory=Counter)  # statistics of the run, by display name
    trace_hash: str = ""


def outcome_of(seed, schedule, trace):
    """Runs a schedule, an object with run() and counts. A violation is returned in the outcome, never raised."""
    violation = ""
    try:
        schedule.run()
    except AssertionError as error:
        violation = str(error) or type(error).__name__
    except Exception as error:  # an exception that stops a node is a violation too
        violation = repr(error)
    return Outcome(seed, violation, schedule.counts, trace.digest.hexdigest())


class Trace:
    """Hashes the lines of a trace, and passes them to `on_line`."""

    def __init__(self, on_line=None):
        self.digest = hashlib.sha256()
        self._on_line = on_line

    def __call__(self, line):
        self.digest.update(line.encode() + b"\n")
        if self._on_line is not None:
            self._on_line(line)


class Simulator:
    """Runs events in the order of their time; events with equal times run in the order in which they were scheduled."""

    def __init__(self, seed, on_trace=None):
        """`on_trace` is called with each line of the event trace. If it is None, the run is not traced."""
        self.random = Random(seed)
        self.now = 0.0
        self.events = 0
        self._on_trace = on_trace
        self._queue = []
        self._scheduled = 0
        self._last_order = 0

    @property
    def is_traced(self):
        return self._on_trace is not None

    def trace(self, text):
        if self._on_trace is not None:
            self._on_trace(f"{self.now:9.4f}  {text}")

    def next_order(self):
        """Returns the next sequence number, starting at 1. These numbers order the events of a history."""
        self._last_order += 1
        return self._last_order

    def schedule(self, delay, action):
        self._scheduled += 1
        heapq.heappush(self._queue, (self.now + max(0.0, delay), self._scheduled, action))

    def run_next(self):
        self.now, _, action = heapq.heappop(self._queue)
        self.events += 1
        action()

    def run_until(self, time):
        while self._queue and self._queue[0][0] <= time:
            self.run_next()
        self.now = time

    def jump(self, duration):
        """Moves the clock and all scheduled events, as if nothing had happened in between."""
        self.now += duration
        # The order stays the same, so this is still a heap.
        self._queue = [(time + duration, order, action) for time, order, action in self._queue]
