"""Measures the CPU time and the memory that a member needs to deliver events."""

import asyncio
import re
from pathlib import Path

from benchmarks.cases.cpu import own_cpu_s
from benchmarks.cases.memory import descendants

SAMPLE_S = 0.02
"""Seconds between two samples of the memory. A sample takes well under a millisecond."""


class Cost:
    """An asynchronous context manager that measures a member and its child processes during the block.

    Attributes:
        cpu_s: The CPU time.
        growth_bytes: The highest sample of the anonymous memory, minus the first sample. Memory that the allocator
            already held and reuses does not count.
        events: The number of delivered events, which the scenario sets.
    """

    def __init__(self, pid):
        self._pids = [pid, *descendants(pid)]
        self.cpu_s, self.growth_bytes, self.events = 0.0, 0, 0

    def clock_s(self):
        """Returns the CPU time of the processes since they started. The clock counts nanoseconds, but the kernel adds
        the time of a running thread only at each timer tick, which is every 1 to 4 ms on most systems."""
        return sum(map(own_cpu_s, self._pids))

    async def __aenter__(self):
        self._first_bytes, self._started_s = self._anonymous_bytes(), self.clock_s()
        self._sample_periodically()
        return self

    async def __aexit__(self, kind, error, trace):
        self._timer.cancel()
        if kind is None:
            self.cpu_s = self.clock_s() - self._started_s
            self._sample()

    def _sample_periodically(self):
        self._timer = asyncio.get_running_loop().call_later(SAMPLE_S, self._sample_periodically)
        self._sample()

    def _sample(self):
        self.growth_bytes = max(self.growth_bytes, self._anonymous_bytes() - self._first_bytes)

    def _anonymous_bytes(self):
        statuses = "".join(Path(f"/proc/{pid}/status").read_text() for pid in self._pids)
        return 1024 * sum(map(int, re.findall(r"RssAnon:\s*(\d+)", statuses)))
