"""What the scheduler of the system knows of the event loop's thread."""

from __future__ import annotations

import time


def thread_times() -> tuple[float, float]:
    """The seconds that this process has run, and that this thread has waited for a processor: behind other processes,
    or because its control group was throttled. The latter is 0 where the system does not tell. Other threads count as
    its own work, because they hold the GIL."""
    try:
        with open("/proc/thread-self/schedstat", "rb", buffering=0) as file:
            waited_ns = int(file.read(100).split()[1])
    except (OSError, ValueError, IndexError):
        waited_ns = 0
    return time.process_time(), waited_ns / 1e9
