"""Measures what each host costs a cluster. docs/explanation/scale.md is based on the results.

Each host has a separate connection, announces some instances on it, and watches all services. There is one member and
one relay. For each number of hosts, three situations are measured:

    a change     one instance changes, and every host receives the event: from the member, and then through the relay
    announcing   all instances arrive at the same time
    renewing     nothing changes; each instance is renewed every third of its TTL

The results are the server's CPU time, memory and traffic. They exclude this process, which simulates the hosts. The CPU
time of an idle server is subtracted.
"""

import asyncio
import contextlib
import re
import tempfile
import urllib.request
from dataclasses import dataclass
from pathlib import Path

from rich.table import Table

from benchmarks.cases.cpu import cpu_s
from benchmarks.cases.hosts.instances import instance
from benchmarks.cases.memory import memory_of
from benchmarks.cases.routed.announcers import StreamAnnouncer
from benchmarks.cases.watch import WATCH
from benchmarks.harness.raw_client import RawConnection
from benchmarks.harness.unary import PUT
from kvstore.pb.etcdserverpb_pb2 import PutRequest, WatchCreateRequest, WatchRequest, WatchResponse
from kvstore.shared.instance import ROOT, encode
from tools.launcher.cluster import new_cluster
from tools.launcher.ports import free_ports
from tools.launcher.process import Programs
from tools.launcher.programs import program_path

RENEWAL_TICK_S = 0.05
CONCURRENT_ANNOUNCEMENTS = 256
CHANGE_PAUSE_S = 0.02
_SENT = re.compile(r"^etcd_network_client_grpc_sent_bytes_total ([\d.e+]+)", re.MULTILINE)
_RECEIVED = re.compile(r"^etcd_network_client_grpc_received_bytes_total ([\d.e+]+)", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Costs:
    """The results for one number of hosts."""

    hosts: int
    change_us: float  # CPU of the member for a change without watchers
    direct_us: float  # additional CPU of the member per watching host
    change_bytes: float  # bytes of a change per watching host
    behind_relay_us: float  # CPU of the member for a change, with all hosts behind the relay
    relay_us: float  # CPU of the relay for a change, per host
    watch_kib: float  # memory of the member per watching host
    announced_s: float  # time until all instances are announced
    announcement_us: float  # CPU of the member per announcement
    renewal_us: float  # CPU of the member per renewal
    renewal_bytes: float  # bytes per renewal, in both directions
    instance_kib: float  # memory of the member per instance


class Server:
    """A running member or relay."""

    def __init__(self, pid, endpoint):
        self.pid = pid
        self.endpoint = endpoint

    def cpu_s(self):
        return cpu_s(self.pid)

    async def bytes(self):
        """Returns the total number of bytes that the server has exchanged with clients."""
        page = await asyncio.to_thread(self._metrics)
        return sum(float(match[1]) for pattern in (_SENT, _RECEIVED) if (match := pattern.search(page)))

    def _metrics(self):
        with urllib.request.urlopen(f"http://{self.endpoint}/metrics", timeout=20) as response:
            return str(response.read().decode())


class Hosts:
    """All hosts, which this process simulates."""

    def __init__(self, count, instances, ttl_s):
        self.count = count
        self.renewals = 0
        self.event_count = 0  # the total of all hosts
        self._instances = instances
        self._ttl_s = ttl_s
        self._connections = []
        self._announcements = [[] for _ in range(count)]  # a list of announcers per host
        self._created = 0

    async def announce(self, endpoint):
        self._connections = [await RawConnection.connect(endpoint) for _ in range(self.count)]
        limit = asyncio.Semaphore(CONCURRENT_ANNOUNCEMENTS)

        async def announce_one(host, number):
            async with limit:
                announcer = StreamAnnouncer(self._connections[host], instance(host, number), self._ttl_s)
                await announcer.announce()
                self._announcements[host].append(announcer)

        pairs = [(host, number) for number in range(self._instances) for host in range(self.count)]
        await asyncio.gather(*(announce_one(*pair) for pair in pairs))

    async def renew(self):
        """Renews the instances until it is canceled. A host renews its instances together, as kvctl does."""
        ticks = max(1, round(self._ttl_s / 3 / RENEWAL_TICK_S))
        clock = asyncio.get_running_loop().time
        due, tick = clock(), 0
        while True:
            for host in self._announcements[tick % ticks :: ticks]:
                for announcer in host:
                    announcer.keep_alive()
                self.renewals += len(host)
            tick, due = tick + 1, due + RENEWAL_TICK_S
            await asyncio.sleep(max(0.0, due - clock()))

    async def watch(self, endpoint):
        """Each host watches all services, on a separate connection."""
        start = ROOT.encode()
        create = WatchCreateRequest(key=start, range_end=start[:-1] + b"0")
        request = WatchRequest(create_request=create).SerializeToString()
        self._created, connections = 0, []
        for _ in range(self.count):
            connections.append(await RawConnection.connect(endpoint))
            connections[-1].open(WATCH, self._receive, None, request)
        while self._created < self.count:  # noqa: ASYNC110 - a count, not an event
            await asyncio.sleep(0.01)
        return connections

    def _receive(self, message):
        response = WatchResponse.FromString(message)
        self._created += response.created
        self.event_count += len(response.events)


async def measure(count, instances, ttl_s, window_s, changes):
    hosts = Hosts(count, instances, ttl_s)
    with tempfile.TemporaryDirectory(prefix="kvstore-hosts-") as folder:
        async with Programs() as programs:
            cluster = await new_cluster(Path(folder), 1).start(programs)
            member = Server(cluster.members[0].pid, cluster.endpoints[0])
            relay = await start_relay(program_path("kvstore"), programs, member.endpoint)
            servers = (member, relay)
            idle = [await cpu_fraction(server, window_s / 2) for server in servers]
            clock = asyncio.get_running_loop().time
            memory = memory_of(member.pid).anonymous

            async def cpu_of_changes(watchers):
                """Returns the CPU time per change of the member and of the relay, in µs."""
                started, before = clock(), [server.cpu_s() for server in servers]
                await change(member.endpoint, changes, lambda: hosts.event_count, watchers)
                took_s = clock() - started
                used = [server.cpu_s() - cpu_s for server, cpu_s in zip(servers, before, strict=True)]
                return [
                    1e6 * (used_s - rate * took_s) / changes for used_s, rate in zip(used, idle, strict=True)
                ]

            await cpu_of_changes(0)  # warm-up
            change_us, _ = await cpu_of_changes(0)
            connections = await hosts.watch(member.endpoint)
            watch_kib = 1024 * (memory_of(member.pid).anonymous - memory) / count
            sent = await member.bytes()
            direct_us, _ = await cpu_of_changes(count)
            change_bytes = (await member.bytes() - sent) / changes / count
            for connection in connections:
                connection.close()
            connections = await hosts.watch(relay.endpoint)
            behind_relay_us, relay_us = await cpu_of_changes(count)
            for connection in connections:
                connection.close()
            await asyncio.sleep(0.5)

            memory = memory_of(member.pid).anonymous
            started, cpu_s = clock(), member.cpu_s()
            renewing = asyncio.create_task(hosts.renew())
            await hosts.announce(member.endpoint)
            announced_s, announcing_cpu_s = clock() - started, member.cpu_s() - cpu_s
            await asyncio.sleep(1)
            instance_kib = 1024 * (memory_of(member.pid).anonymous - memory) / count / instances

            started, cpu_s, sent, renewals = clock(), member.cpu_s(), await member.bytes(), hosts.renewals
            await asyncio.sleep(window_s)
            renewals = hosts.renewals - renewals
            renewing_cpu_s = member.cpu_s() - cpu_s - idle[0] * (clock() - started)
            renewal_bytes = (await member.bytes() - sent) / renewals
            renewing.cancel()
    return Costs(
        hosts=count,
        change_us=change_us,
        direct_us=(direct_us - change_us) / count,
        change_bytes=change_bytes,
        behind_relay_us=behind_relay_us,
        relay_us=relay_us / count,
        watch_kib=watch_kib,
        announced_s=announced_s,
        announcement_us=1e6 * announcing_cpu_s / count / instances,
        renewal_us=1e6 * renewing_cpu_s / renewals,
        renewal_bytes=renewal_bytes,
        instance_kib=instance_kib,
    )


async def start_relay(program, programs, member):
    """Starts `PROGRAM grpc-proxy`, which kvstore and etcd both have."""
    endpoint = f"127.0.0.1:{free_ports(1)[0]}"
    flags = [f"--endpoints={member}", f"--listen-addr={endpoint}", f"--advertise-client-url={endpoint}"]
    relay = await programs.start("relay", [program, "grpc-proxy", "start", *flags])
    host, port = endpoint.split(":")
    async with asyncio.timeout(20):
        while True:
            with contextlib.suppress(OSError):
                _, connection = await asyncio.open_connection(host, int(port))
                connection.close()
                return Server(relay.pid, endpoint)
            await asyncio.sleep(0.05)


async def cpu_fraction(server, seconds):
    """Returns the fraction of a core that the server uses during the next `seconds`."""
    clock = asyncio.get_running_loop().time
    started, cpu_s = clock(), server.cpu_s()
    await asyncio.sleep(seconds)
    return (server.cpu_s() - cpu_s) / (clock() - started)


async def change(endpoint, changes, event_count, hosts):
    """Changes an instance `changes` times, and returns when all hosts have received all events."""
    connection = await RawConnection.connect(endpoint)
    expected = event_count() + changes * hosts
    for number in range(changes):
        changed = instance(0, 0, weight=1 + number % 200)
        await connection.ask(PUT, PutRequest(key=changed.key, value=encode(changed)).SerializeToString())
        await asyncio.sleep(CHANGE_PAUSE_S)
    async with asyncio.timeout(60):
        while event_count() < expected:  # noqa: ASYNC110 - a count, not an event
            await asyncio.sleep(0.005)
    connection.close()


ROWS = (
    ("a change that nobody watches: CPU of the member", lambda result: result.change_us, "µs"),
    ("… and more for each host that watches", lambda result: result.direct_us, "µs"),
    ("… and bytes to each of them", lambda result: result.change_bytes, "B"),
    ("a change, all hosts behind a relay: CPU of the member", lambda result: result.behind_relay_us, "µs"),
    ("… and CPU of the relay for each host", lambda result: result.relay_us, "µs"),
    ("a host that watches: memory of the member", lambda result: result.watch_kib, "KiB"),
    ("all instances arrive at once: until all are announced", lambda result: result.announced_s, "s"),
    ("an announcement: CPU of the member", lambda result: result.announcement_us, "µs"),
    ("an instance: memory of the member", lambda result: result.instance_kib, "KiB"),
    ("a renewal: CPU of the member", lambda result: result.renewal_us, "µs"),
    ("… and bytes, both ways", lambda result: result.renewal_bytes, "B"),
)


def show(costs, console):
    table = Table("", *(f"{result.hosts:,} hosts" for result in costs))
    for name, value, unit in ROWS:
        table.add_row(name, *(f"{value(result):,.3g} {unit}" for result in costs))
    console.print(table)
