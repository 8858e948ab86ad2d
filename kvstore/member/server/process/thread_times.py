"""Reads the operating system's scheduler statistics for the event loop's thread."""

import time


def thread_times() -> tuple[float, float]:
    """Returns the CPU time of this process and the time that this thread has waited for a CPU, both in seconds.

    A thread waits behind other processes or because its cgroup is throttled. The wait time is 0 if the system does not
    report it. The CPU time includes the other threads, because they hold the GIL while they run."""
    try:
        with open("/proc/thread-self/schedstat", "rb", buffering=0) as file:
            # The fields are the time on a CPU, the time on a run queue, and the number of time slices.
            waited_ns = int(file.read(100).split()[1])
    except OSError, ValueError, IndexError:
        waited_ns = 0
    return time.process_time(), waited_ns / 1e9
