"""Estimates how long a thread has waited for the GIL during a blocking call.

A thread needs the GIL to read the clock after a system call, so the measured duration includes the rest of the event
loop's current step. CPython does not report that wait. However, a waiting thread wakes up once per switch interval to
request the GIL, and the kernel counts each of these sleeps. A sync sleeps only a few times, however long it takes, so
any further sleeps were spent waiting for the GIL.
"""

import resource
import sys
from typing import Final

SYNC_SLEEPS: Final = 3
"""The number of times that a sync itself sleeps: for the data, the journal and the disk's cache."""
INTERVALS_PER_SLEEP: Final = 2
"""A sleep takes up to this many switch intervals, because timers and wakeups are late on a busy host."""


def sleeps() -> int:
    """Returns how often the calling thread has slept, or 0 if the system does not report that."""
    if sys.platform == "linux":
        return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw
    return 0


def gil_wait_s(sleeps_before: int) -> float:
    """Returns an upper estimate of the calling thread's wait for the GIL during one sync. `sleeps_before` is the result
    of sleeps() before the sync."""
    return max(0, sleeps() - sleeps_before - SYNC_SLEEPS) * INTERVALS_PER_SLEEP * sys.getswitchinterval()
