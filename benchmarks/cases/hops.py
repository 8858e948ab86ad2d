"""Shows where the time of a put goes: runs loads on three traced members, and prints the time of each hop.

Tracing itself takes time (kvstore/member/server/tracing.py), so the sums are somewhat too high. "acked → committed"
is the time from the first acknowledgement until a quorum has written the entry. It is 0 if the leader's own disk
finished first.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import uvloop
from rich.console import Console
from rich.table import Table

from benchmarks.cases.watch import WATCH
from benchmarks.harness.bench import leader_of
from benchmarks.harness.load import LoadFailed, Shape, put_request, run_h2load, write_request
from benchmarks.harness.raw_client import RawConnection
from benchmarks.harness.unary import PUT
from benchmarks.reports import trace
from benchmarks.reports.figures import percentile
from kvstore.pb.etcdserverpb_pb2 import WatchCreateRequest, WatchRequest
from tools.launcher.cluster import new_cluster
from tools.launcher.process import ProgramFailed, Programs

LOADS = (Shape(1, 1, 2_000), Shape(32, 1, 16_000), Shape(8, 32, 60_000))
QUICK = (Shape(1, 1, 300), Shape(32, 1, 2_000), Shape(8, 32, 6_000))

Puts = Mapping[str, Sequence[trace.PutTimes]]
"""The traced puts of each load, by its name."""


async def measure(loads):
    with tempfile.TemporaryDirectory(prefix="kvstore-hops-") as name:
        folder = Path(name)
        with tracing_to(folder):
            async with Programs() as programs:
                cluster = await new_cluster(folder).start(programs)
                leader = await leader_of(cluster)
                watcher = await open_watch(leader)
                windows = {}
                for shape in loads:
                    since = time.monotonic_ns()
                    await run_h2load(
                        f"http://{leader.endpoint}{PUT}", shape, write_request(folder, put_request())
                    )
                    windows[str(shape)] = (since, time.monotonic_ns())
                watcher.close()
        members = []
        for path in sorted(folder.glob("*.trace")):
            with path.open(encoding="ascii") as lines:
                members.append(trace.read(lines))
        return {load: trace.combine(members, *window) for load, window in windows.items()}


@contextlib.contextmanager
def tracing_to(folder):
    """Members that are started in this context write traces to the folder."""
    before = os.environ.get("KVSTORE_TRACE")
    os.environ["KVSTORE_TRACE"] = str(folder)
    try:
        yield
    finally:
        if before is None:
            del os.environ["KVSTORE_TRACE"]
        else:
            os.environ["KVSTORE_TRACE"] = before


async def open_watch(member):
    connection = await RawConnection.connect(member.endpoint)
    created = asyncio.get_running_loop().create_future()

    def on_message(_):
        if not created.done():
            created.set_result(None)

    request = WatchRequest(create_request=WatchCreateRequest(key=put_request().key))
    connection.open(WATCH, on_message, None, request.SerializeToString())
    async with asyncio.timeout(30):
        await created
    return connection


def show(puts, console):
    table = Table("µs", title="The stages of a put on three members, by the number of puts in flight")
    for fraction in ("p50", "p99"):
        for load in puts:
            table.add_column(f"{load} {fraction}", justify="right")
    rows = (*trace.HOPS, trace.TOTAL, *trace.PARALLEL_HOPS)
    for first, last in rows:
        if (first, last) in (trace.TOTAL, trace.PARALLEL_HOPS[0]):
            table.add_section()
        durations = [trace.durations_us(times, first, last) for times in puts.values()]
        cells = [
            f"{percentile(values, fraction):,.0f}" if values else "–"
            for fraction in (0.5, 0.99)
            for values in durations
        ]
        table.add_row(f"{first} → {last}", *cells)
    table.caption = ", ".join(f"{load}: {len(times):,} puts seen" for load, times in puts.items())
    console.print(table)


def main():
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.cases.hops",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--quick", action="store_true", help="send a tenth of the puts")
    options = parser.parse_args()
    try:
        puts = uvloop.run(measure(QUICK if options.quick else LOADS))
    except (LoadFailed, ProgramFailed) as problem:
        print(problem, file=sys.stderr)
        return 1
    show(puts, Console(width=None if sys.stdout.isatty() else 150))
    return 0


if __name__ == "__main__":
    sys.exit(main())
