"""Measures a mass start: many hosts connect to a running cluster of three members within seconds.

A few processes simulate the hosts (arriving_hosts.py). Another process is a router with the code of `kvctl route`
(router.py), and some connections watch all services, as relays do. This process is an existing client, which puts a key
every 20 ms and watches that key. All processes share the CPU cores with the members.
"""

import asyncio
import contextlib
import json
import sys
import tempfile
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

from rich.table import Table

from benchmarks.cases.cpu import cpu_s
from benchmarks.cases.hosts.instances import unverified_tls_context
from benchmarks.cases.memory import memory_of
from benchmarks.cases.routed.crowd import shares
from benchmarks.cases.routed.testbed import LineProcess
from benchmarks.cases.watch import WATCH
from benchmarks.harness.bench import leader_of
from benchmarks.harness.place import Loopback
from benchmarks.harness.raw_client import RawConnection
from benchmarks.harness.unary import PUT
from benchmarks.reports.figures import percentile
from kvstore.client.rpc.methods import HINTS
from kvstore.pb.etcdserverpb_pb2 import PutRequest, WatchCreateRequest, WatchRequest, WatchResponse
from kvstore.pb.readiness_pb2 import HintsRequest
from kvstore.shared.instance import ROOT
from tools.launcher.process import ProgramFailed, Programs

PAUSE_S = 0.02
KEY = b"known/key"


@dataclass(frozen=True, slots=True)
class Options:
    hosts: int = 5_000
    instances: int = 4  # per host
    within_s: float = 10.0  # the hosts start at random times within this interval
    ttl_ms: int = 2_000
    relays: int = 20  # connections that watch all services
    processes: int = 2  # processes that simulate the hosts
    before_s: float = 4.0  # measured before the hosts arrive, for comparison
    after_s: float = 6.0  # the time after the arrival in which lost instances are still counted
    limit_s: float = 90.0
    members: int = 3
    is_tls: bool = False


@dataclass(slots=True)
class Latencies:
    """The latencies that the existing client observes, in milliseconds."""

    puts: list[float] = field(default_factory=list)
    watches: list[float] = field(default_factory=list)  # from the put to its event


@dataclass(slots=True)
class Arrival:
    options: Options
    announced_s: float  # from the first host's start until the last instance was announced
    slowest_s: float  # the p99 of the time from a host's start until one of its instances was announced
    routed_s: float  # from the first host's start until the router had all instances
    before: Latencies
    meanwhile: Latencies
    lost: int  # instances that were withdrawn although their host was running
    problems: dict[str, int]  # the errors after which hosts retried, with their counts
    cpu_s: list[float]  # of each member
    memory_mib: list[float]


class ExistingClient:
    """A client that connects before the hosts arrive, and measures its puts and watch events."""

    def __init__(self):
        self.seen = Latencies()
        self._put_at = {}

    async def run(self, writer, watcher):
        create = WatchCreateRequest(key=KEY)
        watcher.open(WATCH, self._receive, None, WatchRequest(create_request=create).SerializeToString())
        number = 0
        while True:
            number += 1
            value = str(number).encode()
            self._put_at[value] = started = time.perf_counter()
            await writer.ask(PUT, PutRequest(key=KEY, value=value).SerializeToString())
            self.seen.puts.append(1e3 * (time.perf_counter() - started))
            await asyncio.sleep(PAUSE_S)

    def _receive(self, message):
        for event in WatchResponse.FromString(message).events:
            if (put_at := self._put_at.pop(event.kv.value, None)) is not None:
                self.seen.watches.append(1e3 * (time.perf_counter() - put_at))


async def measure(options):
    scheme = "https" if options.is_tls else "http"
    flags = ["--auto-tls"] if options.is_tls else []
    async with contextlib.AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="kvstore-arrival-"))
        programs = await stack.enter_async_context(Programs())
        cluster = await Loopback().start("kvstore", Path(folder), programs, options.members, flags, scheme)
        leader = (await leader_of(cluster)).endpoint
        other = next((endpoint for endpoint in cluster.endpoints if endpoint != leader), leader)
        total = options.hosts * options.instances
        services = [f"service-{number}" for number in range(options.instances)]
        urls = [f"{scheme}://{endpoint}" for endpoint in cluster.endpoints]
        router = await LineProcess.run(
            sys.executable, "-m", "benchmarks.cases.hosts.router", ",".join(urls), str(total), *services
        )
        stack.push_async_callback(router.close)
        await router.read_line()
        tls = unverified_tls_context() if options.is_tls else None
        for _ in range(options.relays):
            await watch_all(await RawConnection.connect(leader, tls))
        workers = [
            await _start_hosts(stack, options, cluster.endpoints, host_range)
            for host_range in _host_ranges(options)
        ]
        client = ExistingClient()
        writer, watcher = await RawConnection.connect(leader, tls), await RawConnection.connect(other, tls)
        running = asyncio.ensure_future(client.run(writer, watcher))
        stack.callback(running.cancel)
        await asyncio.sleep(options.before_s)

        before, client.seen = client.seen, Latencies()
        members = [member.pid for member in cluster.members]
        used_s = [cpu_s(pid) for pid in members]
        started = time.monotonic()
        reports = [json.loads(await worker.request("begin")) for worker in workers]
        while sum(report["announced"] for report in reports) < total:
            if time.monotonic() > started + options.limit_s:
                raise ProgramFailed(f"not all are announced after {options.limit_s:g} s: {reports}")
            await asyncio.sleep(1)
            reports = [json.loads(await worker.request("report")) for worker in workers]
            announced = sum(report["announced"] for report in reports)
            print(f"{time.monotonic() - started:.0f} s: {announced:,} of {total:,}", file=sys.stderr)
        routed_at = float(await router.read_line(options.limit_s))
        meanwhile, client.seen = client.seen, Latencies()
        used_s = [cpu_s(pid) - start_s for pid, start_s in zip(members, used_s, strict=True)]
        await asyncio.sleep(options.after_s)
        reports = [json.loads(await worker.request("report")) for worker in workers]
        memory = [memory_of(pid).resident for pid in members]
    problems = Counter()
    for report in reports:
        problems.update(report["problems"])
    return Arrival(
        options=options,
        announced_s=max(report["last_announced_at"] for report in reports) - started,
        slowest_s=max(report["slowest_s"] for report in reports),
        routed_s=routed_at - started,
        before=before,
        meanwhile=meanwhile,
        lost=sum(report["lost"] for report in reports),
        problems=dict(problems),
        cpu_s=used_s,
        memory_mib=memory,
    )


def _host_ranges(options):
    """Returns (index of the first host, number of hosts) for each process."""
    ranges, first = [], 0
    for count in shares(options.hosts, options.processes):
        ranges.append((first, count))
        first += count
    return ranges


async def _start_hosts(stack, options, endpoints, hosts):
    arguments = {
        "endpoints": endpoints,
        "first": hosts[0],
        "count": hosts[1],
        "instances": options.instances,
        "within_s": options.within_s,
        "ttl_ms": options.ttl_ms,
        "tls": options.is_tls,
    }
    process = await LineProcess.run(
        sys.executable, "-m", "benchmarks.cases.hosts.arriving_hosts", json.dumps(arguments)
    )
    stack.push_async_callback(process.close)
    await process.read_line()
    return process


async def watch_all(connection):
    """Watches all services, with hints, as a relay does."""
    start = ROOT.encode()
    end = start[:-1] + b"0"
    create = WatchCreateRequest(key=start, range_end=end)
    connection.open(WATCH, None, None, WatchRequest(create_request=create).SerializeToString())
    connection.open(HINTS.path, None, None, HintsRequest(key=start, range_end=end).SerializeToString())


def show(arrival, console):
    options, before, meanwhile = arrival.options, arrival.before, arrival.meanwhile
    table = Table(
        "", f"{options.hosts:,} hosts with {options.instances} instances, in {options.within_s:g} s"
    )
    table.add_row("all are announced after", f"{arrival.announced_s:.1f} s")
    table.add_row("… and routed to after", f"{arrival.routed_s:.1f} s")
    table.add_row("a host's instances are announced within (99 %)", f"{arrival.slowest_s:.1f} s")
    table.add_row("instances lost again, though their hosts are there", f"{arrival.lost:,}")
    table.add_row("attempts that failed and were repeated", f"{sum(arrival.problems.values()):,}")
    for name, old, new in (
        ("a put of a client that was there before", before.puts, meanwhile.puts),
        ("… and its watch", before.watches, meanwhile.watches),
    ):
        table.add_row(
            f"{name}, p50", f"{percentile(new, 0.5):.0f} ms (before: {percentile(old, 0.5):.0f} ms)"
        )
        table.add_row(
            f"{name}, p99", f"{percentile(new, 0.99):.0f} ms (before: {percentile(old, 0.99):.0f} ms)"
        )
    table.add_row("CPU of the members", ", ".join(f"{value:.1f} s" for value in arrival.cpu_s))
    table.add_row("memory of the members", ", ".join(f"{value:.0f} MiB" for value in arrival.memory_mib))
    console.print(table)
    for problem, count in arrival.problems.items():
        console.print(f"{count:,} x {problem}")
