"""Reads the CPU time of other processes."""

import contextlib
import os
import resource
import subprocess
import time
from pathlib import Path

from benchmarks.cases.memory import descendants
from benchmarks.harness.load import LoadFailed
from tools.launcher.programs import clean_environment


def cpu_s(pid):
    """Returns the CPU time of a process and its child processes since they started, including exited children."""
    total = own_cpu_s(pid) + _reaped_cpu_s(pid)
    for child in descendants(pid):
        with contextlib.suppress(OSError):  # it has just exited
            total += own_cpu_s(child) + _reaped_cpu_s(child)
    return total


async def timed(pids, work):
    """Awaits work(), and returns the CPU seconds that the processes used meanwhile, and the elapsed seconds."""
    before_s, started_s = sum(map(cpu_s, pids)), time.perf_counter()
    await work()
    return sum(map(cpu_s, pids)) - before_s, time.perf_counter() - started_s


def command_ms(command, variables=None):
    """Runs a command, and returns its CPU time in milliseconds. Raises LoadFailed."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    result = subprocess.run(command, env=clean_environment() | (variables or {}), capture_output=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    if result.returncode:
        raise LoadFailed(f"{' '.join(command)}: {result.stderr.decode()}")
    return (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime) * 1000


def own_cpu_s(pid):
    """Returns the CPU time of all threads of a process, including those that have exited."""
    return time.clock_gettime(~pid << 3 | 2)  # the clock that clock_getcpuclockid(3) returns on Linux


def _reaped_cpu_s(pid):
    """Returns cutime plus cstime of proc_pid_stat(5), in seconds."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")
