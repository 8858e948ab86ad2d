"""Measures the CPU time that a member needs to deliver events."""

from benchmarks.cases.cpu import own_cpu_s
from benchmarks.cases.memory import descendants


class Cost:
    """A context manager that sets `cpu_s` to the CPU time of a member and its child processes during the block."""

    def __init__(self, pid):
        self._pids = [pid, *descendants(pid)]
        self.cpu_s = 0.0

    def clock_s(self):
        """Returns the CPU time of the processes since they started. The clock counts nanoseconds, but the kernel adds
        the time of a running thread only at each timer tick, which is every 1 to 4 ms on most systems."""
        return sum(map(own_cpu_s, self._pids))

    def __enter__(self):
        self._started_s = self.clock_s()
        return self

    def __exit__(self, kind, error, trace):
        if kind is None:
            self.cpu_s = self.clock_s() - self._started_s
