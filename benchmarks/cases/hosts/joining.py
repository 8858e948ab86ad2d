"""Measures what real hosts cost while they join, idle, follow changes and boot.

    make compiled
    sudo .venv/bin/python -m benchmarks.cases.hosts.joining [HOSTS]

Each host is a network namespace that runs `kvctl up`, and all share this machine's cores and memory. real/events.py
describes the events. The columns are:

    plain ms, members ms   the CPU time per plain host, and that of the three member hosts divided by all hosts
    net                    the same without what the idle fleet uses in as many seconds
    terms                  new Raft terms; a restart of the leader and a boot each need one
    starts                 the parts that the supervisors have started
    rejected               the hosts that were listed as rejected; a rejected join fails the event
    failed                 failed and total requests to the proxies and the store
    MiB                    the memory per plain host afterward
"""

import argparse
import asyncio
import compileall
import contextlib
import os
import shutil
import sys
import tempfile
import time
import traceback
from pathlib import Path
from statistics import mean
from typing import NamedTuple

from benchmarks.cases.hosts.real.events import EVENTS
from benchmarks.cases.hosts.real.fleet import MEMBER_COUNT, Fleet
from benchmarks.harness.openssl import use_own_configuration
from tools.launcher.hosts import isolate, make_bridge

MODULE = "benchmarks.cases.hosts.joining"
COLUMNS = (
    "event",
    "seconds",
    "plain ms",
    "net",
    "members ms",
    "net",
    "terms",
    "starts",
    "rejected",
    "failed",
    "MiB",
)
RESERVE_MIB = 1024
"""The run ends when less memory than this is available, before the kernel kills an arbitrary process."""


class Usage(NamedTuple):
    """The counters behind the columns, or their increase during an event."""

    seconds: float
    plain_ms: float
    members_ms: float
    terms: int
    starts: int


async def read_usage(fleet):
    _, status = await fleet.leader()
    return Usage(
        time.monotonic(),
        1000 * mean(host.cpu_s() for host in fleet.plain),
        1000 * sum(host.cpu_s() for host in fleet.members) / len(fleet.hosts),
        status.raft_term,
        sum(host.process.log_tail(sys.maxsize).count("started the ") for host in fleet.hosts),
    )


async def measure(fleet, event, options):
    """Runs an event, and returns its Usage. Raises TimeoutError and the event's errors."""
    for host in fleet.hosts:
        host.resume()
    fleet.outcomes.clear()
    fleet.rejected.clear()
    async with asyncio.timeout(options.timeout + (options.idle if event == "idle" else 0)):
        before = await read_usage(fleet)
        await EVENTS[event](fleet, options)
        return Usage(*(new - old for new, old in zip(await read_usage(fleet), before)))


def print_row(name, *cells):
    print(f"{name:10}", *(f"{cell:>10}" for cell in cells))


def report(fleet, event, used, idle):
    """Prints an event's row. `idle` is the Usage of the idle period, or None."""
    plain_net = members_net = "-"
    if idle and event != "boot":  # During a boot, most hosts are off or suspended.
        fraction = used.seconds / idle.seconds
        plain_net = f"{used.plain_ms - fraction * idle.plain_ms:.1f}"
        members_net = f"{used.members_ms - fraction * idle.members_ms:.1f}"
    failures = list(filter(None, fleet.outcomes))
    times = f"{used.seconds:.1f}", f"{used.plain_ms:.1f}", plain_net, f"{used.members_ms:.1f}", members_net
    counts = used.terms, used.starts, len(fleet.rejected), f"{len(failures)}/{len(fleet.outcomes)}"
    print_row(event, *times, *counts, round(mean(host.memory_mib() for host in fleet.plain)))
    if event == "idle":
        plain, members = (cpu_ms / 1000 / used.seconds for cpu_ms in (used.plain_ms, used.members_ms))
        print(f"  {plain:.3%} of a core per plain host, and {members:.3%} per host on the member hosts")
    for failure in failures[:5]:
        print(f"  {failure}")


async def guard_memory(fleet):
    while True:
        available_kib = int(Path("/proc/meminfo").read_text().split("MemAvailable:")[1].split()[0])
        if available_kib < RESERVE_MIB * 1024:
            count = sum(host.process.is_running for host in fleet.hosts)
            sys.exit(
                f"stopping, because less than {RESERVE_MIB} MiB are available with {count} hosts running"
            )
        await asyncio.sleep(1)


async def run(options, directory):
    """Prints a row for each event, and returns whether all events and their requests have succeeded."""
    async with contextlib.AsyncExitStack() as stack:
        fleet = Fleet(options.hosts, directory, options.build.resolve(), stack)
        stack.callback(asyncio.create_task(guard_memory(fleet)).cancel)
        await asyncio.wait_for(fleet.found(), options.timeout)
        print_row(*COLUMNS)
        idle, has_failed = None, False
        for event in dict.fromkeys(["join", *options.events]):
            try:
                used = await measure(fleet, event, options)
            except Exception:
                has_failed = True
                print(f"{event:10} FAILED; the hosts were last listed as {dict(fleet.conditions)}")
                traceback.print_exc()
                continue
            report(fleet, event, used, idle)
            has_failed |= any(fleet.outcomes) or bool(fleet.rejected)
            if event == "idle":
                idle = used
        return not has_failed


def parse_options():
    parser = argparse.ArgumentParser(
        prog=f"python -m {MODULE}",
        description=__doc__.splitlines()[0],
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    add = parser.add_argument
    add("hosts", nargs="?", type=int, default=20, help="hosts, including the three member hosts")
    add("--events", nargs="+", choices=EVENTS, default=list(EVENTS), help="what follows the join")
    add("--build", type=Path, default="build/compiled", help="directory with the package kvstore to measure")
    add("--idle", type=float, default=300, help="seconds of the idle period")
    add("--instances", type=int, default=10, help="new instances")
    add(
        "--settle", type=float, default=8, help="seconds for reconnections and problem reports after a change"
    )
    add("--timeout", type=float, default=600, help="seconds after which an event has failed")
    add("--keep", action="store_true", help="keep the hosts' directories and logs")
    options = parser.parse_args()
    if options.hosts <= MEMBER_COUNT:
        parser.error(f"expected more than {MEMBER_COUNT} hosts")
    if not (options.build / "kvstore").is_dir():
        parser.error(
            f"{options.build} has no build: run `make compiled`, or measure the source with --build=."
        )
    return options


def main():
    options = parse_options()
    isolate(MODULE)
    make_bridge()
    sys.stdout.reconfigure(line_buffering=True)
    # An installed package has bytecode. Without it, every process of every host would compile the source.
    compileall.compile_dir(options.build / "kvstore", quiet=1)
    kind = "compiled" if any(options.build.glob("kvstore/**/*.so")) else "uncompiled"
    directory = Path(tempfile.mkdtemp(prefix="kvstore-joining-"))
    print(f"{options.hosts} hosts in {directory}, {len(os.sched_getaffinity(0))} cores, {kind} build")
    try:
        sys.exit(0 if asyncio.run(run(options, directory)) else 1)
    finally:
        if not options.keep:
            shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    use_own_configuration()
    main()
