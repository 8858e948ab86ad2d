"""Measures thousands of hosts that watch a service through relays, on kvstore and on etcd.

One member has two relays in front of it: `kvstore grpc-proxy` or `etcd grpc-proxy`. Every host has one instance, and a
separate connection to one of the relays. An instance of the watched service changes, and every host must receive the
event. The hosts' instances belong to another service, because etcd's relay makes the member count the keys of the
watched range for every new watch. Two processes (watching_hosts.py) simulate the hosts, and share the CPU cores with
the servers.
"""

import asyncio
import contextlib
import json
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from rich.table import Table

from benchmarks.cases.hosts.costs import Server, cpu_fraction, start_relay
from benchmarks.cases.hosts.instances import instance
from benchmarks.cases.memory import memory_of
from benchmarks.cases.routed.testbed import LineProcess
from benchmarks.harness.raw_client import RawConnection
from benchmarks.harness.unary import PUT
from kvstore.pb.etcdserverpb_pb2 import PutRequest
from kvstore.shared.instance import encode
from tools.launcher.cluster import new_cluster
from tools.launcher.process import Programs

RELAYS = 2
TTL_S = 3600  # so that few renewals fall into the measurements
PAUSE_S = 0.1  # between two changes
RENEWALS_S = 3.0  # how long the member's CPU usage for renewals is sampled, in order to subtract it
START_S = 120.0


@dataclass(frozen=True, slots=True)
class WatchResult:
    """The results for one server and one number of hosts."""

    server: str
    hosts: int
    instance_us: float  # CPU of the member for each announcement
    instance_kib: float  # memory of the member for each instance
    member_ms: float  # CPU of the member for a change
    relays_us: float  # CPU of the relays for a change, for each host
    relays_kib: float  # memory of the relays for each host
    opened_s: float  # until all hosts watch
    last_ms: float  # from the put until the last host receives the event; the median of all changes
    worst_ms: float  # the same time for the slowest change


async def measure(server, program, hosts, changes):
    """Returns a WatchResult. `server` is "kvstore" or "etcd", and `program` is the path of its executable."""
    async with contextlib.AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="kvstore-watchers-"))
        programs = await stack.enter_async_context(Programs())
        cluster = await new_cluster(Path(folder), 1, server=program).start(programs)
        member = Server(cluster.members[0].pid, cluster.endpoints[0])
        relays = [await start_relay(program, programs, member.endpoint) for _ in range(RELAYS)]

        cpu_s, memory = member.cpu_s(), memory_of(member.pid).anonymous
        announcing = {"role": "announce", "server": server, "endpoints": [member.endpoint], "count": hosts}
        announcers = await _start_worker(
            stack, "benchmarks.cases.routed.crowd_worker", {**announcing, "number": 1, "ttl_s": TTL_S}
        )
        await announcers.request("begin", START_S)
        instance_us = 1e6 * (member.cpu_s() - cpu_s) / hosts
        instance_kib = 1024 * (memory_of(member.pid).anonymous - memory) / hosts

        memory = sum(memory_of(relay.pid).anonymous for relay in relays)
        opening_at = time.monotonic()
        watching = [
            await _start_worker(
                stack,
                "benchmarks.cases.hosts.watching_hosts",
                {"endpoint": relay.endpoint, "count": hosts // RELAYS},
            )
            for relay in relays
        ]
        for worker in watching:
            await worker.read_line(START_S)
        opened_s = time.monotonic() - opening_at
        relays_memory = sum(memory_of(relay.pid).anonymous for relay in relays)

        writer = await RawConnection.connect(member.endpoint)
        await _change(writer, watching, 0)  # warm-up
        renewal_cores = await cpu_fraction(member, RENEWALS_S)
        cpu_s, relays_cpu_s = member.cpu_s(), sum(relay.cpu_s() for relay in relays)
        times, changing_at = [], time.monotonic()
        for number in range(1, changes + 1):
            await asyncio.sleep(PAUSE_S)
            times.append(await _change(writer, watching, number))
        relays_cpu_s = sum(relay.cpu_s() for relay in relays) - relays_cpu_s
        cpu_s = member.cpu_s() - cpu_s - renewal_cores * (time.monotonic() - changing_at)
    return WatchResult(
        server=server,
        hosts=hosts,
        instance_us=instance_us,
        instance_kib=instance_kib,
        member_ms=1e3 * cpu_s / changes,
        relays_us=1e6 * relays_cpu_s / changes / hosts,
        relays_kib=1024 * (relays_memory - memory) / hosts,
        opened_s=opened_s,
        last_ms=1e3 * median(times),
        worst_ms=1e3 * max(times),
    )


async def _change(writer, watching, number):
    """Changes an instance. Returns the seconds until the last host has received the event."""
    text = f"change-{number:06}"
    for worker in watching:
        worker.send(text)
    changed = instance(0, 0, tags=(text,))
    started = time.monotonic()
    await writer.ask(PUT, PutRequest(key=changed.key, value=encode(changed)).SerializeToString())
    return max([float(await worker.read_line(START_S)) for worker in watching]) - started


async def _start_worker(stack, module, options):
    worker = await LineProcess.run(sys.executable, "-m", module, json.dumps(options))
    stack.push_async_callback(worker.close)
    return worker


ROWS = (
    ("from a change until the last host hears of it", lambda result: f"{result.last_ms:,.0f} ms"),
    ("… the slowest change", lambda result: f"{result.worst_ms:,.0f} ms"),
    ("a change: CPU of the relays, for each host", lambda result: f"{result.relays_us:.0f} µs"),
    ("… and CPU of the member", lambda result: f"{result.member_ms:.1f} ms"),
    ("until all hosts watch", lambda result: f"{result.opened_s:.1f} s"),
    ("memory of the relays, for each host", lambda result: f"{result.relays_kib:.0f} KiB"),
    ("an instance: memory of the member", lambda result: f"{result.instance_kib:.1f} KiB"),
    ("… and CPU to announce it", lambda result: f"{result.instance_us:,.0f} µs"),
)


def show(results, console):
    table = Table("", *(f"{result.hosts:,} hosts, {result.server}" for result in results))
    for name, text in ROWS:
        table.add_row(name, *(text(result) for result in results))
    console.print(table)
