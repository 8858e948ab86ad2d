"""The case `large-service`: the CPU time that a large service costs each router, compared with a service of three.

One member and one router run at a time. In each round, one more instance becomes ready, and is then removed
outside the measurement. The value of a run is the median of its rounds, so it omits periodic work such as the HAProxy
router's full comparison. The template routers write their files, but reload no proxy.

To measure another build, set SERVER_PROGRAM to its `kvstore`.
"""

import asyncio
import contextlib
import re
import tempfile
import time
from functools import partial
from pathlib import Path
from statistics import median

import dns.message

from benchmarks.cases.cpu import own_cpu_s
from benchmarks.cases.routed import proxies
from benchmarks.cases.routed.ready import GROUP
from benchmarks.harness.bench import client_of
from benchmarks.harness.load import LoadFailed
from benchmarks.reports.figures import KVSTORE, Figure
from kvstore.client import Op
from kvstore.shared.instance import Instance, encode
from kvstore.shared.routes import CLAIM_VALUE, Route, claim_key
from tools.launcher.ports import free_ports
from tools.launcher.process import Programs
from tools.launcher.proxies import ROOT

FEW, QUICK_MANY = 3, 60
ROUNDS = 11  # per run
QUERIES = 20  # per round
PUTS_PER_TXN = 100
REST_S, REST_CPU_S = 0.06, 0.0005
"""A router has finished if it uses less than REST_CPU_S in REST_S, which exceeds the debounce time of templates."""
TIMEOUT_S = 60
HOST = "shop.example"


def replica(number):
    address, now_ms = f"127.1.{number // 200}.{number % 200 + 1}:9", time.time_ns() // 10**6
    return Instance("shop", f"i{number}", address, routes=(HOST,), since_ms=now_ms)


async def template(path, env, folder):
    return None, await env.kvctl("router", "route", "template", str(ROOT / path), f"--output={folder}/output")


async def dns_router(env, folder):
    (port,) = free_ports(1)
    router = await env.kvctl("router", "route", "dns", "--zone=kv.internal", f"--listen=127.0.0.1:{port}")
    await router.wait_line("listening on")
    return port, router


async def resting_cpu_s(router):
    """Waits until the router has finished its work, and returns its CPU time."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            before_s = own_cpu_s(router.pid)
            await asyncio.sleep(REST_S)
            if own_cpu_s(router.pid) - before_s < REST_CPU_S:
                return before_s


async def change(client, count, port, router):
    """Returns the router's CPU seconds for one instance that becomes ready."""
    before_s, new, seen = await resting_cpu_s(router), replica(count), len(router.lines)
    await client.put(new.key, encode(new))
    await router.wait_line(f" {count + 1} ready", start=seen)
    used_s = await resting_cpu_s(router) - before_s
    await client.delete(new.key)
    await router.wait_line(f" {count} ready: -", start=seen)
    return used_s


async def query(client, count, port, router):
    """Returns the router's CPU seconds for one complete SRV answer."""
    before_s, question = await resting_cpu_s(router), dns.message.make_query("shop.kv.internal", "SRV")
    for number in range(QUERIES):
        # Parsing every reply would leave the router idle, and its caches cold, for longer after a large reply.
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with contextlib.closing(writer):
            writer.write(question.to_wire(prepend_length=True))
            reply = await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
        if number == 0 and sum(map(len, dns.message.from_wire(reply).answer)) != count:
            raise LoadFailed(f"the DNS answer does not have {count} records")
    return (await resting_cpu_s(router) - before_s) / QUERIES


CHANGE = "CPU time for a change among {:,} instances"
ROWS = (  # the name, the router, the work of a round, the number of instances, and the target ratio
    (f"built-in proxy: {CHANGE}", proxies.builtin, change, 1000, 3.0),
    (f"HAProxy router: {CHANGE}", proxies.haproxy, change, 1000, 3.0),
    (f"nginx router: {CHANGE}", partial(template, "deploy/nginx-routes.conf.j2"), change, 1000, None),
    (f"Caddy router: {CHANGE}", partial(template, "deploy/https/Caddyfile.j2"), change, 1000, None),
    (f"DNS router: {CHANGE}", dns_router, change, 1000, None),
    ("DNS router: CPU time for a query for {:,} instances", dns_router, query, 200, 3.0),
)


async def measure_size(bench, cluster, start, work, count):
    """Returns the milliseconds of each run for one router and one size."""
    async with client_of(cluster) as client, Programs() as programs:
        await client.delete("/kvstore/services/", prefix=True)
        puts = [Op.put(one.key, encode(one)) for one in map(replica, range(count))]
        for first in range(0, count, PUTS_PER_TXN):
            await client.txn([], puts[first : first + PUTS_PER_TXN])
        lease = await client.lease_grant(3600)  # An announcer's claim has a lease.
        await client.put(claim_key("shop", Route(HOST)), CLAIM_VALUE, lease=lease.id)
        env = proxies.MeasuredEnvironment("", cluster.endpoints[0], programs)
        port, router = await start(env, Path(tempfile.mkdtemp(dir=bench.folder)))
        await router.wait_line(f" {count} ready")
        return [
            1e3 * median([await work(client, count, port, router) for _ in range(bench.size(ROUNDS, 1))])
            for _ in range(bench.turns)
        ]


async def measure(bench):
    """Returns the figures of the case. Raises LoadFailed, ProgramFailed and TimeoutError."""
    figures = []
    async with bench.separate_cluster(KVSTORE, members=1) as cluster:
        for name, start, work, many, target in ROWS:
            counts = {KVSTORE: bench.size(many, QUICK_MANY), f"{FEW} instances": FEW}
            if re.search(bench.rows, title := name.format(counts[KVSTORE])):
                values = {
                    size: await measure_size(bench, cluster, start, work, count)
                    for size, count in counts.items()
                }
                figures.append(Figure(GROUP, title, "ms", values, at_least=target))
    return figures
