"""kvctl beside etcdctl as whole processes, in CPU time: what a script pays that calls one in a loop."""

import os
import subprocess
import sys
from pathlib import Path

from benchmarks.reports.figures import ETCD, KVSTORE, Figure

COMMANDS = (
    *("put k v", "get k", "get k --prefix -w json", "get '' --prefix --keys-only", "del k"),
    *("lease grant 60", "lease list", "lease timetolive 1", "endpoint health", "endpoint status"),
    *("user list", "member list"),
)
RUNS = 10


async def measure(bench):
    """Both ask the same server. The first row is what Python takes to start and to do nothing."""
    endpoint = bench.leaders[KVSTORE].endpoint
    etcdctl = str(Path(bench.program(ETCD)).with_name("etcdctl"))
    programs = {KVSTORE: [str(Path(sys.executable).with_name("kvctl"))], ETCD: [etcdctl]}
    values = {command: {KVSTORE: [], ETCD: []} for command in COMMANDS}
    idle = []
    for server in bench.alternate():
        idle.append(_cpu_ms([sys.executable, "-c", "pass"]))
        for command in COMMANDS:
            words = [word.strip("'") for word in command.split(" ")]
            values[command][server].append(_cpu_ms([*programs[server], "--endpoints", endpoint, *words]))
    rows = [Figure("commands", "python -c pass", "ms", {KVSTORE: idle})]
    return rows + [Figure("commands", command, "ms", each) for command, each in values.items()]


def _cpu_ms(command):
    """The least of RUNS, which other programs have disturbed least."""
    return min(_once_ms(command) for _ in range(RUNS))


def _once_ms(command):
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    _, _, used = os.wait4(process.pid, 0)
    process.returncode = 0  # it has been waited for
    return (used.ru_utime + used.ru_stime) * 1000
