"""Runs one cell of test_sick_member.py in its own namespaces, and prints the result of each check.

    python -m tests.integration.cluster.failover.sick_member ROUTE FAULT DIRECTORY

Each member has its own simulated host. The clients under test use mutual TLS. The test itself writes and inspects
through a second, plaintext port, so its own requests never share a connection with those clients.
"""

import asyncio
import contextlib
import itertools
import os
import socket
import sys
import time
from pathlib import Path

from kvstore.client import Client, ClientError, Tls
from kvstore.pb.etcdserverpb_pb2 import MoveLeaderRequest
from tests.integration.cluster.failover.faults import member_with_id
from tests.support.http import fetch
from tests.support.relay import Relay
from tools.launcher.certificates import Authority
from tools.launcher.cluster import Cluster, Member, member_flags
from tools.launcher.hosts import Host, address, isolate, make_bridge, run_shell
from tools.launcher.process import Programs
from tools.launcher.programs import KVSTORE, require_program
from tools.launcher.waiting import until, wait_for

ROUTES = ("list", "name", "balancer", "proxy")
"""The ways in which a client names the cluster."""
FAULTS = ("killed", "frozen", "unplugged", "cut")
"""The failures of one member. A member that is cut from its peers still accepts clients."""
NAME = "store.test"
ADDRESSES = [address(number) for number in (4, 5, 6)]
"""The members' addresses. They share equally long prefixes with the clients' address, so the resolver keeps their
order."""
LOCK_TTL_S = 10
"""The default TTL of a lock, in seconds."""
INTERVAL_S = 0.25
"""The seconds between two writes or reads. A read that hangs therefore overlaps many others."""
STEADY_READS = 24
"""The number of consecutive reads that must succeed. They span more than a request's default timeout of 5 s."""
LIMIT_S = 45
"""The seconds after which a check fails. The slowest recovery is that of an idle watch, whose keepalive takes 15 s."""
HAPROXY_CONFIG = """
listen store
    mode tcp
    bind 127.0.0.1:2379
    balance roundrobin
    timeout connect 1s
    timeout client 1h
    timeout server 1h
"""
"""A load balancer with the default TCP check, which does not notice a member that is frozen or cut from its peers."""
HAPROXY_READINESS_CHECK = """\
    option httpchk GET /readyz
    default-server port 2378 inter 1s fall 2 on-marked-down shutdown-sessions
"""
"""The settings that docs/reference/guarantees.md requires for a member that is cut from its peers. Such a member still
responds, so a client keeps its connection, and cannot know that a new one would reach another member."""


class Site:
    """Three members on separate hosts, and the route by which clients reach them."""

    def __init__(self, folder):
        self.folder = folder
        make_bridge()
        self.hosts = {f"m{number}": Host(f"m{number}", ip) for number, ip in enumerate(ADDRESSES, 1)}
        authority = Authority(folder, days=365)  # Clients warn about a certificate that expires soon.
        self.server_pair = authority.issue("server", hosts=[NAME, "127.0.0.1", *ADDRESSES])
        pair = authority.issue("client")
        self.tls = Tls(str(authority.cert), str(pair.cert), str(pair.key))
        self.cluster = Cluster([self._new_member(host) for host in self.hosts.values()])
        self.endpoints = []

    def _new_member(self, host):
        client_url, plain_endpoint = f"https://{host.address}:2379", f"{host.address}:2378"
        flags = member_flags(
            host.name, self.folder / host.name, client_url, f"https://{host.address}:2380", ""
        )
        flags.append(f"--listen-client-urls={client_url},http://{plain_endpoint}")
        for prefix in ("", "peer-"):
            flags += [*self.server_pair.flags(prefix), f"--{prefix}trusted-ca-file={self.tls.ca_file}"]
            flags.append(f"--{prefix}client-cert-auth")
        command = [*host.enter, *KVSTORE, *flags]
        return Member(host.name, plain_endpoint, command, self.folder / f"{host.name}.log")

    async def open_route(self, route, fault, programs):
        """Sets `endpoints`, and starts the program that the route needs."""
        urls = [f"https://{ip}:2379" for ip in ADDRESSES]
        if route == "list":
            self.endpoints = urls
        elif route == "name":
            (self.folder / "hosts").write_text("".join(f"{ip} {NAME}\n" for ip in ADDRESSES))
            run_shell(f"mount --bind {self.folder}/hosts /etc/hosts")  # in this program's mount namespace
            results = socket.getaddrinfo(NAME, 2379, type=socket.SOCK_STREAM)
            assert [result[4][0] for result in results] == ADDRESSES, results
            self.endpoints = [f"https://{NAME}:2379"]
        elif route == "balancer":
            config = self.folder / "haproxy.cfg"
            servers = "".join(f"    server {ip} {ip}:2379 check\n" for ip in ADDRESSES)
            config.write_text(HAPROXY_CONFIG + (HAPROXY_READINESS_CHECK if fault == "cut" else "") + servers)
            await programs.start("haproxy", [require_program("haproxy"), "-db", "-f", str(config)])
            self.endpoints = ["https://127.0.0.1:2379"]
        else:
            flags = [
                f"--cacert={self.tls.ca_file}",
                f"--cert={self.tls.cert_file}",
                f"--key={self.tls.key_file}",
            ]
            flags += [*self.server_pair.flags(), f"--trusted-ca-file={self.tls.ca_file}"]
            self.endpoints = [f"https://{Relay(self.folder, urls, *flags).endpoint}"]

    def client(self, **settings):
        """Returns a client that tries the endpoints in order, so that a new client starts with the sick member."""
        return Client(self.endpoints, tls=self.tls, shuffle=False, **settings)

    async def member_of(self, client):
        """Returns the member that serves a client's reads."""
        return member_with_id(self.cluster, (await client.get("counter")).header.member_id)

    async def client_of(self, member):
        """Returns a client that is connected to a member. A load balancer may need several attempts."""
        for _ in range(12):
            client = self.client()
            if await self.member_of(client) is member:
                return client
            await client.close()
        raise AssertionError(f"no new client uses {member.name}")

    def make_follower(self, member):
        """Moves the leadership away from a member. An election would renew all leases, and so hide a missed renewal."""
        if self.cluster.leader() is member:
            other = next(other for other in self.cluster.members if other is not member)
            member.calls(
                "Maintenance/MoveLeader", MoveLeaderRequest(targetID=other.status().header.member_id)
            )
            wait_for(lambda: self.cluster.leader() is not member, "another leader")
            self.cluster.wait_ready()

    def members_with_stream(self, method):
        """Returns the names of the members on which an RPC of this method is in progress."""
        return [member.name for member in self.cluster.members if open_streams(member, method)]

    def inject(self, fault, member):
        """Makes a member fail. It never recovers."""
        host = self.hosts[member.name]
        if fault == "killed":
            member.kill()
        elif fault == "frozen":
            member.pause()
        elif fault == "unplugged":
            run_shell(f"ip link set {host.name} down")
        else:
            peers, iptables = ",".join(set(ADDRESSES) - {host.address}), require_program("iptables")
            host.shell(f"{iptables} -A INPUT -s {peers} -j DROP; {iptables} -A OUTPUT -d {peers} -j DROP")


def open_streams(member, method):
    """Returns how many RPCs of a method a member has started and not finished."""
    signs = {"grpc_server_started_total": 1, "grpc_server_handled_total": -1}
    lines = fetch(f"http://{member.endpoint}/metrics")[1].splitlines()
    return sum(
        signs.get(line.partition("{")[0], 0) * float(line.split()[-1])
        for line in lines
        if f'grpc_method="{method}"' in line
    )


class Counter:
    """Increments the key `counter` through a healthy member. `value` is the last write that was acknowledged."""

    def __init__(self, client):
        self.client, self.value = client, 0

    async def increment(self):
        await self.client.put("counter", str(self.value + 1))
        self.value += 1

    async def run(self):
        while True:
            await self.increment()
            await asyncio.sleep(INTERVAL_S)


async def check_lock(lock, key, healthy):
    """The holder and the cluster agree that the lock is held, after more than a TTL without the sick member."""
    await lock.sleep(LOCK_TTL_S + 2)
    assert (await healthy.get(key.key)).kvs == [key], "the lock's key has changed"


async def check_watch(watch, counter, first_value):
    """The watch delivers each write once and in order, until it has caught up with writes made during the failure."""
    values, failed_at = [], counter.value
    async for batch in watch:
        values += [int(event.kv.value) for event in batch.events]
        assert values == list(range(first_value, first_value + len(values))), f"a gap or a repeat: {values}"
        if values and values[-1] >= max(counter.value, failed_at + STEADY_READS):
            return
    raise AssertionError(f"the watch ended after {values}")


async def check_new_watch(client, key, delay_s):
    """A watch that is entered during the failure delivers its block's own write."""
    await asyncio.sleep(delay_s)
    async with client.watch(key) as watch:
        for attempt in itertools.count():
            with contextlib.suppress(ClientError):  # A write to the sick member has an unknown outcome.
                revision = (await client.put(key, str(attempt))).header.revision
                break
            await asyncio.sleep(INTERVAL_S)
        async for batch in watch:
            if any(event.kv.mod_revision == revision for event in batch.events):
                return
    raise AssertionError("the watch ended")


async def check_new_client(site):
    """The first request of a new client succeeds."""
    async with site.client(timeout_s=LIMIT_S - 5) as client:
        assert (await client.get("counter")).kvs


async def check_reads(client, counter, may_fail):
    """Overlapping reads succeed steadily, and none is stale. If `may_fail` is true, the first reads may fail."""

    async def read():
        acknowledged = counter.value
        try:
            value = int((await client.get("counter")).kvs[0].value)
        except ClientError as error:
            return error
        assert value >= acknowledged, f"read {value} after {acknowledged} was written"
        return None

    reads = []
    async with asyncio.TaskGroup() as group:
        while True:
            reads.append(group.create_task(read()))
            await asyncio.sleep(INTERVAL_S)
            errors = [task.result() for task in itertools.takewhile(asyncio.Task.done, reads)]
            if errors[-STEADY_READS:] == [None] * STEADY_READS:
                break
    errors = [task.result() for task in reads]
    assert not any(errors[-STEADY_READS:]), f"reads fail again: {errors}"
    failed = [error for error in errors if error]
    summary = f"{len(failed)} of {len(reads)} reads failed: {set(map(repr, failed))}" if failed else None
    assert may_fail or not failed, summary
    return summary


async def passes(name, check):
    """Runs a check, prints its result, and returns whether it passed."""
    started = time.monotonic()
    try:
        async with asyncio.timeout(LIMIT_S):
            has_passed, detail = True, await check or ""
    except Exception as error:
        has_passed, detail = False, repr(error)
    print(
        f"{'ok' if has_passed else 'FAILED'}: {name} ({time.monotonic() - started:.1f} s) {detail}",
        flush=True,
    )
    return has_passed


async def run_cell(route, fault, folder):
    """Returns whether all checks pass."""
    site = Site(folder)
    async with contextlib.AsyncExitStack() as stack:
        enter = stack.enter_async_context
        programs = await enter(Programs(folder))
        for member in site.cluster.members:
            stack.callback(member.close)
        await site.cluster.start(programs)
        await site.open_route(route, fault, programs)
        async with site.client() as client:
            sick = await site.member_of(client)
        site.make_follower(sick)
        healthy = await enter(Client(site.cluster.leader().endpoint, timeout_s=LIMIT_S))
        counter = Counter(healthy)
        await counter.increment()

        # One activity can move a client's connection and so rescue the others, or disturb them. Each activity therefore
        # runs both on a dedicated client and on a shared one.
        holder, watcher, reader, shared = [await enter(await site.client_of(sick)) for _ in range(4)]
        locks, watches, first_value = {}, {}, counter.value + 1
        for name, client in (("dedicated", holder), ("shared", shared)):
            lock = await enter(client.lock(name))
            (key,) = (await healthy.get(f"{name}/", prefix=True)).kvs
            assert (await healthy.lease_time_to_live(key.lease)).granted_ttl_s == LOCK_TTL_S
            locks[name] = lock, key
        for name, client in (("dedicated", watcher), ("shared", shared)):
            watches[name] = await enter(client.watch("counter"))
            await watches[name].created()
        await counter.increment()

        # The cell would check nothing if the clients used another member. The proxy merges streams of one kind.
        stream_count = 1 if route == "proxy" else 2
        await until(lambda: open_streams(sick, "LeaseKeepAlive") >= stream_count, f"renewals on {sick.name}")
        for method in ("LeaseKeepAlive", "Watch"):
            assert site.members_with_stream(method) == [sick.name], method
        for client in (holder, watcher, reader, shared):
            assert await site.member_of(client) is sick
        site.inject(fault, sick)

        # A read gives its only endpoint the whole timeout, so it fails if the member is silent for that long.
        may_fail = route == "balancer" or (route == "name" and fault in ("frozen", "cut"))
        # One of any three consecutive connections through the load balancer goes to the sick member.
        checks = {f"new client {number}": check_new_client(site) for number in (1, 2, 3)}
        for name, client in (("dedicated", reader), ("shared", shared)):
            checks[f"lock, {name} client"] = check_lock(*locks[name], healthy)
            checks[f"watch, {name} client"] = check_watch(watches[name], counter, first_value)
            checks[f"reads, {name} client"] = check_reads(client, counter, may_fail)
        for delay_s in (0, 1, 2):
            checks[f"watch entered after {delay_s} s"] = check_new_watch(shared, f"job/{delay_s}", delay_s)
        async with asyncio.TaskGroup() as group:
            writer = group.create_task(counter.run())
            results = await asyncio.gather(*itertools.starmap(passes, checks.items()))
            writer.cancel()
        assert not any(lock.is_lost for lock, _ in locks.values()), "a lock was lost"
        assert fault == "killed" or sick.is_running, sick.log_tail()
        assert not await serves_reads(sick), f"{sick.name} has recovered"
        return all(results)


async def serves_reads(member):
    async with Client(member.endpoint, timeout_s=1) as client:
        with contextlib.suppress(ClientError):
            return bool((await client.get("counter")).kvs)
    return False


if __name__ == "__main__":
    os.environ["RESOLV_MULTI"] = "on"  # Without this, glibc may return only the first address in /etc/hosts.
    isolate(__spec__.name)
    route, fault, directory = sys.argv[1:]
    assert route in ROUTES and fault in FAULTS, __doc__
    sys.exit(not asyncio.run(run_cell(route, fault, Path(directory))))
