"""Measures the CPU time that a call takes on each member and in the client. Where members share cores, that is what
limits the calls a second; and it varies less than these."""

import contextlib
import os
import resource
import time
from collections import defaultdict
from pathlib import Path

from benchmarks.cases.memory import descendants
from benchmarks.cases.summary import UNARY
from benchmarks.harness.bench import client_of
from benchmarks.harness.load import run_h2load, write_request
from benchmarks.harness.rows import KEYS
from benchmarks.reports.figures import Figure

ROWS = [row for row in UNARY if not row.is_latency]


async def measure(bench):
    for cluster in bench.clusters.values():
        async with client_of(cluster) as client:
            for number in range(KEYS):
                await client.put(f"range/{number:08}", "v" * 256)
    return [figure for row in ROWS for figure in await _of_row(bench, row)]


async def _of_row(bench, row):
    body = write_request(bench.folder, row.request)
    values = defaultdict(lambda: defaultdict(list))
    for server in bench.alternate():
        leader = bench.leaders[server]
        followers = [member for member in bench.clusters[server].members if member is not leader]
        processes = {"leader": leader.pid, "a follower": followers[0].pid}
        before = {who: cpu_s(pid) for who, pid in processes.items()}
        client_before = _children_cpu_s()
        await run_h2load(f"http://{leader.endpoint}{row.method}", row.shape, body)
        spent = {who: cpu_s(pid) - before[who] for who, pid in processes.items()}
        spent["client"] = _children_cpu_s() - client_before
        for who, seconds in spent.items():
            values[who][server].append(seconds / row.shape.calls * 1e6)
    return [Figure("CPU time of a call", f"{row.name}: {who}", "µs", found) for who, found in values.items()]


def cpu_s(pid):
    """Returns the CPU time of a process and its child processes since they started, including exited children."""
    total = own_cpu_s(pid) + _reaped_cpu_s(pid)
    for child in descendants(pid):
        with contextlib.suppress(OSError):  # it has just exited
            total += own_cpu_s(child) + _reaped_cpu_s(child)
    return total


def own_cpu_s(pid):
    """Returns the CPU time of all threads of a process, including those that have exited."""
    return time.clock_gettime(~pid << 3 | 2)  # the clock that clock_getcpuclockid(3) returns on Linux


def _reaped_cpu_s(pid):
    """Returns cutime plus cstime of proc_pid_stat(5), in seconds."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")


def _children_cpu_s():
    """Of the child processes that have ended: the load generators. Members go on."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
