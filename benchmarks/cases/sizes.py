"""Measures clusters of other kinds: one to five members, authentication, and many keys."""

import asyncio
import time

from benchmarks.cases.put import memory, memory_figures
from benchmarks.cases.upkeep import SNAPSHOT
from benchmarks.harness.bench import leader_of, scheme_of
from benchmarks.harness.load import Shape, put_request, run_h2load, write_request
from benchmarks.harness.raw_client import RawConnection
from benchmarks.harness.unary import PUT, RANGE, fill
from benchmarks.reports.figures import ETCD, KVSTORE, Figure
from kvstore.client import Client
from kvstore.pb.etcdserverpb_pb2 import RangeRequest, SnapshotRequest
from tools.launcher.process import Program

MEMBERS = (1, 3, 5)
BUSY = Shape(8, 32, 40_000)
LIMIT_S = 600.0
PUTS_OF_A_TXN = 10  # single puts would take a quarter of an hour for ten million keys


async def members(bench):
    figures = []
    for count in MEMBERS:
        values = {KVSTORE: [], ETCD: []}
        for server in bench.alternate(bench.size(2, 1)):
            async with bench.apart(server, count) as cluster:
                values[server].append(await rate(bench, cluster))
        name = f"put, 8 x 32 in flight, {count} member{'s' if count > 1 else ''}"
        figures.append(Figure("members", name, "/s", values, float(count)))
    return figures


async def secured(bench):
    auth = {KVSTORE: [], ETCD: []}
    for server in bench.alternate(bench.size(2, 1)):
        async with bench.apart(server) as cluster:
            leader = await leader_of(cluster)  # before authentication, which would refuse the question
            token = await with_authentication(cluster)
            auth[server].append(await rate(bench, cluster, leader=leader, metadata={"token": token}))
    return [Figure("secured", "put, 8 x 32 in flight, authentication on", "/s", auth)]


async def with_authentication(cluster):
    """Enables authentication. Returns a token of the root user."""
    async with Client(cluster.endpoints) as client:
        await client.role_add("root")
        await client.user_add("root", "secret")
        await client.user_grant_role("root", "root")
        await client.auth_enable()
        return await client.authenticate("root", "secret")


async def rate(bench, cluster, *, leader=None, metadata=None):
    request = write_request(bench.folder, put_request())
    shape = bench.size(BUSY, Shape(8, 32, 10_000))
    endpoint = (leader or await leader_of(cluster)).endpoint
    return (await run_h2load(f"{scheme_of(cluster)}://{endpoint}{PUT}", shape, request, metadata)).per_s


async def large(bench):
    """Measures members with many keys: their memory, the time of a restart, and the time of a snapshot."""
    count = bench.size(bench.keys, 20_000)
    filled = {KVSTORE: [], ETCD: []}
    stages = [count // 100, count // 10, count]
    resident = {stage: {} for stage in stages}
    started = {KVSTORE: [], ETCD: []}
    saved = {}
    for server in (KVSTORE, ETCD):
        async with bench.apart(server, flags=["--quota-backend-bytes=17179869184"]) as cluster:
            leader = await leader_of(cluster)
            bench.say(f"{count:,} keys into {server}")
            began, there = time.perf_counter(), 0
            for stage in stages:
                await fill(leader.endpoint, "large/", stage - there, 128, there, PUTS_OF_A_TXN)
                resident[stage][server] = memory(cluster)
                there = stage
            filled[server].append(count / (time.perf_counter() - began))
            follower = next(one for one in cluster.members if one is not leader)
            try:
                saved[server] = [await save(follower)]
            except TimeoutError:
                bench.say(f"{server} did not send {count:,} keys within {LIMIT_S:g} s")
            for _ in range(bench.size(3, 1)):
                started[server].append(await start_again(cluster, follower))
    keys = amount(count)
    return [
        *(
            Figure(
                "memory by keys",
                f"of a member with {amount(stage)}",
                "MiB",
                {server: [found.resident] for server, found in resident[stage].items()},
                float(stage),
            )
            for stage in stages
        ),
        *memory_figures("large", f"memory of a member with {keys}", resident[count], wanted=(0.7, 0.3)),
        Figure("large", f"start with {keys} → first get", "s", started, at_least=0.5, aim=0.1),
        Figure("large", f"snapshot of {keys}, streamed", "s", saved),
        Figure(
            "large", f"filling with {keys}, 8 x 64 in flight, {PUTS_OF_A_TXN} in a transaction", "/s", filled
        ),
    ]


def amount(count):
    return f"{count // 1_000_000} M keys" if count >= 1_000_000 else f"{count:,} keys"


async def save(member):
    connection = await RawConnection.connect(member.endpoint)
    done = asyncio.get_running_loop().create_future()
    begun = time.perf_counter()
    connection.call(SNAPSHOT, SnapshotRequest().SerializeToString(), None, done.set_result)
    async with asyncio.timeout(LIMIT_S):
        await done
    connection.close()
    return time.perf_counter() - begun


async def start_again(cluster, member):
    """Restarts a member. Returns the seconds from the start of its process to its first response."""
    await Program(member).stop(timeout_s=60)
    begun = time.perf_counter()
    member.start()
    get = RangeRequest(key=b"large/00000007", serializable=True).SerializeToString()
    async with asyncio.timeout(LIMIT_S):
        while True:
            try:
                connection = await RawConnection.connect(member.endpoint)
            except OSError:
                await asyncio.sleep(0.005)
                continue
            await connection.ask(RANGE, get)
            connection.close()
            break
    took = time.perf_counter() - begun
    await member.until_ready(LIMIT_S)
    return took
