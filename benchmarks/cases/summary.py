"""Measures the rows of docs/explanation/performance.md, in a few short turns: members on one machine, with TLS, on
machines of their own, and with a large store."""

import time
from dataclasses import replace

from benchmarks.cases import failover, watch
from benchmarks.cases.get import other_ranges
from benchmarks.cases.leases import first_id, grant_leases, renew_all
from benchmarks.cases.put import memory, memory_figures
from benchmarks.cases.sizes import PUTS_OF_A_TXN, save, start_again
from benchmarks.harness import rows
from benchmarks.harness.load import Shape, put_request
from benchmarks.harness.place import Machines
from benchmarks.harness.raw_client import RawConnection
from benchmarks.harness.rows import Row
from benchmarks.harness.unary import fill
from benchmarks.reports.figures import Figure

HEADLINE = "Real workloads"
MAINTENANCE = "Large values and maintenance"
ONE_MACHINE = "Three members on one host"
ENCRYPTED = "With client and peer TLS"
APART = "Emulated hosts, 1 ms apart"
STORE = "Memory and large stores"
GROUPS = (HEADLINE, ONE_MACHINE, ENCRYPTED, APART, STORE, MAINTENANCE)
MACHINES = Machines(delay_ms=1.0, cores=0.5, sync_ms=0.1)
MORE_TURNS = 2
"""Than in other cases, because these are short."""
WATCHERS = 1_000
LEASES, LEASE_TTL_S = 100_000, 600
VALUE_BYTES = 10_240
VALUES = 80_000
"""With a million small keys, a store of 1 GB."""
PUTS = (
    Row("puts, 8 connections x 32 in flight", rows.PUT, put_request(), Shape(8, 32, 20_000), False, 2.2, 3.0),
    Row("puts, 32 clients", rows.PUT, put_request(), Shape(32, 1, 5_000), False, 1.6, 2.0),
    Row("median put latency, one client", rows.PUT, put_request(), Shape(1, 1, 500), True, 0.75, 0.6),
)
UNARY = (
    *PUTS,
    Row("linearizable gets, 8 x 32 in flight", rows.RANGE, rows.GET, Shape(8, 32, 30_000), False, 1.2, 2.0),
    Row("ranges of 1,000 keys, repeated", rows.RANGE, rows.THOUSAND, Shape(4, 1, 300), False, 1.0, 2.0),
    Row("compare and put, 32 clients", rows.TXN, rows.CREATE_OR_CHANGE, Shape(32, 1, 5_000)),
)


async def one_machine(bench):
    async with bench.anew() as plain:
        figures = await rows.measure(plain, ONE_MACHINE, UNARY, _turns(bench))
        return [*figures, await fan_out(plain), await renewals(plain)]


async def encrypted(bench):
    async with bench.anew(scheme="https") as secure:
        return await rows.measure(secure, ENCRYPTED, UNARY, _turns(bench))


async def apart(bench):
    if not bench.has_machines:
        bench.say("skipped: machines of their own need root")
        return []
    async with bench.anew(place=MACHINES) as distant:
        figures = await rows.measure(distant, APART, PUTS, _turns(bench))
        return figures + await failures(distant, _turns(bench))


def _turns(bench):
    return bench.size(bench.turns + MORE_TURNS, 1)


async def fan_out(bench):
    *_, p99 = await watch.fan_out(bench, WATCHERS)
    return replace(p99, group=ONE_MACHINE, name="p99 latency of a put to 1,000 watchers", load=None)


async def renewals(bench):
    count, first = bench.size(LEASES, 5_000), first_id()
    values = {server: [] for server in bench.clusters}
    connections = {
        server: await RawConnection.connect(leader.endpoint) for server, leader in bench.leaders.items()
    }
    for connection in connections.values():
        await grant_leases([connection], first, count, LEASE_TTL_S)
    for server in bench.alternate():
        values[server].append(count / await renew_all(connections[server], first, count))
    for connection in connections.values():
        connection.close()
    return Figure(ONE_MACHINE, "lease renewals, 100,000 leases on one stream", "/s", values)


async def failures(bench, turns):
    figures = []
    for name, how, at_least, aim in (
        ("leader killed → next write", failover.KILLED, 0.6, 0.3),
        ("leader's host lost → next write", failover.LOST, 0.8, 0.6),
    ):
        values = await failover.without_writes(bench, how, turns)
        figures.append(Figure(APART, name, "s", values, at_least=at_least, aim=aim))
    return figures


async def store(bench):
    async with bench.anew() as large:
        return await fill_and_save(large)


async def fill_and_save(bench):
    idle = {server: memory(cluster) for server, cluster in bench.clusters.items()}
    keys, values = bench.size(1_000_000, 20_000), bench.size(VALUES, 10_000)
    filled = {}
    for server, cluster in bench.clusters.items():
        endpoint, began = bench.leaders[server].endpoint, time.perf_counter()
        await fill(endpoint, "large/", keys, 128, at_once=PUTS_OF_A_TXN)
        filled[server] = memory(cluster)
        await fill(endpoint, "value/", values, VALUE_BYTES, at_once=PUTS_OF_A_TXN)
        bench.say(f"1 GB into {server} took {time.perf_counter() - began:.0f} s")
    read = {server: [] for server in bench.clusters}
    for server in bench.alternate(_turns(bench)):
        rate = await other_ranges(bench.leaders[server].endpoint, "large/", keys, bench.size(400, 50))
        read[server].append(rate)
    saved = {server: [] for server in bench.clusters}
    started = {server: [] for server in bench.clusters}
    for server in bench.alternate(bench.size(2, 1)):
        cluster = bench.clusters[server]
        follower = next(member for member in cluster.members if member is not bench.leaders[server])
        saved[server].append(await save(follower))
        started[server].append(await start_again(cluster, follower))
    return [
        *_resident("memory of an idle member", idle),
        *_resident("memory with a million keys", filled, (0.7, 0.3)),
        Figure(STORE, "ranges of 1,000 keys, all different", "/s", read),
        Figure(STORE, "startup with 1 GB", "s", started, at_least=0.5, aim=0.1),
        Figure(STORE, "saving a snapshot of 1 GB", "s", saved),
    ]


def _resident(name, found, wanted=None):
    return memory_figures(STORE, name, found, wanted or (None, None))[:1]
