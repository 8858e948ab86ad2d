"""Measures whether members' memory, open files, threads, tasks and disk space grow under a mixed load at a fixed rate.

Of 100 operations, 62 are puts and 16 are deletes on a limited set of keys, 10 are gets, 8 grant a lease of ten
seconds with a key, and 4 open a watch; at most 100 watches stay open. After every 5,000 operations, all but the last
1,000 revisions are compacted. The amount of data is therefore limited, and steady growth is a leak. The first third
of the time is a warm-up and does not count.

"resident" memory includes cached pages of the database file. "own" memory does not, so it shows leaks best.

--fault-every injects faults in a cycle: m1 is paused, m3 is killed, m2 is paused, m3 is stopped. Only m3 restarts, so
the processes of m1 and m2 run from the beginning to the end.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import os
import signal
import sys
import tempfile
import time
from collections import deque
from dataclasses import dataclass, field
from pathlib import Path

import uvloop
from rich.console import Console
from rich.table import Table

from benchmarks.cases.background_load import COMPACT
from benchmarks.cases.leases import GRANT, first_id
from benchmarks.cases.memory import descendants, memory_of
from benchmarks.cases.watch import WATCH
from benchmarks.harness.load import LoadFailed
from benchmarks.harness.raw_client import CallFailed, RawConnection
from benchmarks.harness.unary import PUT, RANGE
from benchmarks.reports.figures import ETCD, KVSTORE
from benchmarks.reports.slope import SAMPLES_MIN, slope
from kvstore.pb import etcdserverpb_pb2 as pb
from tools.launcher.cluster import new_cluster
from tools.launcher.process import Program, ProgramFailed, Programs
from tools.launcher.programs import program_path

DELETE = "/etcdserverpb.KV/DeleteRange"
KEYS = 2_000
IN_FLIGHT = 16
WATCHES_OPEN = 100
COMPACT_EVERY, REVISIONS_KEPT = 5_000, 1_000
LEASE_TTL_S = 10
SAMPLES = 200
CALL_LIMIT_S = 60.0
WARM_UP = 1 / 3
HOURS = 5 / 60
PAUSE_S = 3.0
START_LIMIT_S = 600.0
UNITS = {"own": " MiB", "resident": " MiB", "files": "", "threads": "", "tasks": "", "disk": " MiB"}
"""The quantities that are measured for each member, with their units."""
COUNTED_MEMBER = """#!{python}
import asyncio.tasks, os, sys, threading, time
from kvstore.__main__ import main

tasks = getattr(asyncio.tasks, "_all_tasks", None)  # until Python 3.11
if tasks is None:
    tasks = asyncio.tasks._scheduled_tasks

def count():
    while True:
        time.sleep(1)
        with open("{folder}/tasks-%d" % os.getpid(), "w") as file:
            file.write(str(len(tasks)))

threading.Thread(target=count, daemon=True).start()
sys.exit(main())
"""
"""The script of a member that writes the number of its asyncio tasks to a file every second."""


class Load:
    """The operations of the load. The same number always means the same operation."""

    def __init__(self, connections):
        self.connections = connections
        self._watches = deque()
        self._first_lease = first_id()
        self._revision = self._compacted = 0

    async def perform(self, number):
        """Performs the operation with this number. Raises CallFailed or TimeoutError."""
        connection = self.connections[number % len(self.connections)]
        key = b"soak/%04d" % (number * 7919 % KEYS)
        async with asyncio.timeout(CALL_LIMIT_S):
            if number % COMPACT_EVERY == COMPACT_EVERY - 1:
                await self._compact(connection)
            match number * 37 % 100:  # 37 is coprime to 100, so this interleaves the kinds
                case kind if kind < 62:
                    await self._put(connection, pb.PutRequest(key=key, value=b"v" * (64 + number % 7 * 128)))
                case kind if kind < 78:
                    await connection.ask(DELETE, pb.DeleteRangeRequest(key=key).SerializeToString())
                case kind if kind < 88:
                    await connection.ask(RANGE, pb.RangeRequest(key=key).SerializeToString())
                case kind if kind < 96:
                    lease = self._first_lease + number
                    await connection.ask(
                        GRANT, pb.LeaseGrantRequest(ID=lease, TTL=LEASE_TTL_S).SerializeToString()
                    )
                    await self._put(
                        connection, pb.PutRequest(key=b"%b/leased" % key, value=b"v", lease=lease)
                    )
                case _:
                    self._watch(connection, key)

    async def _put(self, connection, put):
        response = pb.PutResponse.FromString(await connection.ask(PUT, put.SerializeToString()))
        self._revision = max(self._revision, response.header.revision)

    async def _compact(self, connection):
        target = self._revision - REVISIONS_KEPT
        if target > self._compacted:
            self._compacted = target
            await connection.ask(COMPACT, pb.CompactionRequest(revision=target).SerializeToString())

    def _watch(self, connection, key):
        create = pb.WatchCreateRequest(key=key[:-2], range_end=key[:-2] + b"\xff", prev_kv=True)
        stream = connection.open(
            WATCH, None, None, pb.WatchRequest(create_request=create).SerializeToString()
        )
        self._watches.append((connection, stream))
        if len(self._watches) > WATCHES_OPEN:
            old, stream = self._watches.popleft()
            old.reset(stream)


@dataclass(slots=True)
class Samples:
    """The results of a run. `taken` has (time in hours, value) pairs by member name and quantity."""

    operations: int = 0
    failed: int = 0
    faults: int = 0
    taken: dict[tuple[str, str], list[tuple[float, float]]] = field(default_factory=dict)

    def take(self, cluster, hours, stopped):
        """Samples all members except `stopped`, which a fault has stopped. Raises LoadFailed if another has exited."""
        for member in cluster.members:
            if member is stopped:
                continue
            if not member.is_running:
                raise LoadFailed(f"{member.name} has exited:\n{member.log_tail()}")
            for kind, value in measure(member).items():
                self.taken.setdefault((member.name, kind), []).append((hours, value))


def measure(member):
    """Returns a member's current values, by quantity. Only a COUNTED_MEMBER reports its tasks."""
    pid = member.pid
    resident, own = memory_of(pid)
    processes = [Path(f"/proc/{process_id}") for process_id in (pid, *descendants(pid))]
    values = {
        "own": own,
        "resident": resident,
        "files": float(sum(len(list((process / "fd").iterdir())) for process in processes)),
        "threads": float(sum(len(list((process / "task").iterdir())) for process in processes)),
        "disk": disk_space(member.data_dir),
    }
    with contextlib.suppress(FileNotFoundError, ValueError):  # it has just started, or is writing the file
        values["tasks"] = float(Path(f"{member.data_dir.parent}/tasks-{pid}").read_text())
    return values


def disk_space(folder):
    """Returns the space of a folder's files on the disk, in MiB. A file may be deleted meanwhile."""
    size = 0
    for file in folder.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            size += file.stat().st_blocks * 512
    return size / (1 << 20)


class Faults:
    """Injects one fault at a time, at fixed intervals."""

    def __init__(self, cluster, every_s, samples):
        self.stopped = None
        self._cluster = cluster
        self._every_s = every_s
        self._samples = samples

    async def run(self):
        """Injects faults until it is canceled. Raises ProgramFailed when a member does not serve again."""
        m1, m2, m3 = self._cluster.members
        for fault, member in itertools.cycle(
            ((self._pause, m1), (self._restart, m3), (self._pause, m2), (self._restart, m3))
        ):
            await asyncio.sleep(self._every_s)
            await fault(member)
            self._samples.faults += 1

    async def _pause(self, member):
        member.signal(signal.SIGSTOP)
        try:
            await asyncio.sleep(PAUSE_S)
        finally:
            member.signal(signal.SIGCONT)

    async def _restart(self, member):
        """Stops a member, every second time with SIGKILL, and starts it again."""
        self.stopped = member
        if self._samples.faults % 4 == 1:
            await Program(member).kill()
        else:
            await Program(member).stop(START_LIMIT_S)
        member.start()
        await member.until_ready(START_LIMIT_S)
        self.stopped = None


async def soak(server, hours, rate, virtual, fault_every_s=0.0):
    """Runs the load, and returns the Samples. If `fault_every_s` is 0, there are no faults and a failed operation
    ends the run. Raises LoadFailed or ProgramFailed."""
    count = int(hours * 3600 * rate)
    samples = Samples()
    with tempfile.TemporaryDirectory(prefix="kvstore-soak-", ignore_cleanup_errors=True) as folder:
        async with Programs() as programs:
            cluster = new_cluster(Path(folder), server=_program(server, Path(folder)))
            await cluster.start(programs, START_LIMIT_S)
            connections = [await RawConnection.connect(endpoint) for endpoint in cluster.endpoints]
            load, numbers = Load(connections), itertools.count()
            faults = Faults(cluster, fault_every_s, samples)
            began = time.perf_counter()

            async def work():
                while (number := next(numbers)) < count:
                    elapsed_s = time.perf_counter() - began
                    if not virtual and elapsed_s > hours * 3600:
                        return  # the cluster is slower than the rate: stop at the planned time
                    if not virtual and elapsed_s < number / rate:
                        await asyncio.sleep(number / rate - elapsed_s)
                    try:
                        await load.perform(number)
                        samples.operations += 1
                    except (CallFailed, TimeoutError):
                        if not fault_every_s:
                            raise
                        samples.failed += 1
                        await _reconnect(load.connections, number % len(connections), cluster)
                    if number % max(1, count // SAMPLES) == 0:
                        seconds = number / rate if virtual else time.perf_counter() - began
                        samples.take(cluster, seconds / 3600, faults.stopped)

            try:
                async with asyncio.TaskGroup() as group:
                    workers = [group.create_task(work()) for _ in range(IN_FLIGHT)]
                    if fault_every_s:
                        fault_task = group.create_task(faults.run())
                        await asyncio.wait(workers)
                        fault_task.cancel()
            except ExceptionGroup as problems:
                first = problems.exceptions[0]
                if isinstance(first, (CallFailed, TimeoutError)):
                    raise LoadFailed(f"an operation failed: {first!r}") from None
                raise first from None
            for connection in connections:
                connection.close()
    return samples


def _program(server, folder):
    """Returns the program to run. If kvstore runs from source, this is a member that counts its tasks."""
    if server != KVSTORE or "SERVER_PROGRAM" in os.environ:
        return program_path(server)
    program = folder / "member"
    program.write_text(COUNTED_MEMBER.format(python=sys.executable, folder=folder))
    program.chmod(0o755)
    return str(program)


async def _reconnect(connections, index, cluster):
    """Replaces a connection that was lost, as soon as the member accepts one."""
    if connections[index].failure is not None:
        with contextlib.suppress(OSError):
            connections[index] = await RawConnection.connect(cluster.endpoints[index])
            return
        await asyncio.sleep(0.2)


def slopes(samples):
    """Returns (value after the warm-up, value at the end, slope) for each member and kind in UNITS."""
    results = {}
    for name, kind in sorted(samples.taken, key=lambda key: (list(UNITS).index(key[1]), key[0])):
        pairs = samples.taken[name, kind]
        hours, values = zip(*pairs[int(len(pairs) * WARM_UP) :], strict=True)
        results[name, kind] = values[0], values[-1], slope(hours, values)
    return results


def show(samples, title, console):
    table = Table("", "quantity", "after a third", "at the end", "slope, 95 % confidence", title=title)
    for (name, kind), (first, last, growth) in slopes(samples).items():
        digits = 1 if UNITS[kind] else 0
        table.add_row(
            name, kind, f"{first:.{digits}f}{UNITS[kind]}", f"{last:.{digits}f}{UNITS[kind]}", str(growth)
        )
    console.print(table)


def main():
    epilog = (
        "  python -m benchmarks.cases.soak                       five minutes\n"
        "  python -m benchmarks.cases.soak --hours 8 --most 1    overnight; fails if growth is certainly above 1 %/h\n"
        "  python -m benchmarks.cases.soak --hours 8 --virtual   eight hours of operations at full speed\n"
        "  python -m benchmarks.cases.soak --hours 1 --fault-every 60   with one fault per minute"
    )
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.cases.soak",
        description=__doc__,
        epilog=epilog,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--hours", type=float, default=HOURS, help="how long (default: 5 minutes)")
    parser.add_argument("--rate", type=float, default=200.0, help="operations per second (default: 200)")
    parser.add_argument(
        "--virtual",
        action="store_true",
        help="run at full speed, and count 3600 times --rate operations as an hour. Leases and timers "
        "still use real time",
    )
    parser.add_argument(
        "--fault-every",
        type=float,
        default=0.0,
        metavar="SECONDS",
        help="pause, kill or stop a member at this interval",
    )
    parser.add_argument("--server", choices=(KVSTORE, ETCD), default=KVSTORE, help="(default: kvstore)")
    parser.add_argument(
        "--most", type=float, metavar="PERCENT", help="fail if own memory grows by more than this per hour"
    )
    options = parser.parse_args()
    if options.hours * 3600 * options.rate < 3 * SAMPLES_MIN or options.rate <= 0:
        parser.error("--hours times --rate are too few operations for a slope")
    try:
        samples = uvloop.run(
            soak(options.server, options.hours, options.rate, options.virtual, options.fault_every)
        )
    except (LoadFailed, ProgramFailed) as problem:
        print(problem, file=sys.stderr)
        return 1
    if min(map(len, samples.taken.values())) * (1 - WARM_UP) < SAMPLES_MIN + 1:
        print("too few samples for a slope: raise --hours or lower --rate", file=sys.stderr)
        return 1
    pace = "as fast as they go, an hour being" if options.virtual else "at most"
    title = (
        f"{options.server}, three members, {samples.operations:,} operations {pace} {options.rate:g} a second"
    )
    if options.fault_every:
        title += f", {samples.faults} faults, {samples.failed:,} operations failed"
    show(samples, title, Console(width=None if sys.stdout.isatty() else 130))
    if options.most is not None:
        worst = max(growth.at_least for (_, kind), (_, _, growth) in slopes(samples).items() if kind == "own")
        if worst > options.most:
            print(f"own memory grows by at least {worst:.1f} %/h, above {options.most:g}", file=sys.stderr)
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
