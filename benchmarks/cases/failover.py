"""Ends the leader, and measures the time until another member acknowledges a write, and until puts are as fast as
before.

A killed process closes its connections, and the others notice at once. A machine that is lost closes nothing: SIGSTOP
has the same effect on the other members."""

import asyncio
import contextlib
import signal
import time

from benchmarks.harness.bench import leader_of
from benchmarks.harness.load import LoadFailed
from benchmarks.harness.raw_client import CallFailed, RawConnection
from benchmarks.harness.unary import PUT
from benchmarks.reports.figures import Figure
from benchmarks.reports.recovery import CALM_WINDOWS, WINDOW_S, Sample, recovered
from kvstore.pb.etcdserverpb_pb2 import PutRequest
from tools.launcher.process import Program

KILLED, LOST = signal.SIGKILL, signal.SIGSTOP
LIMIT_S = 30.0
AGAIN_S = 0.02
SETTLED_S = 8.0
"""Before a machine is lost: as long as it takes kvstore to trust that heartbeats come regularly, with time to spare."""
STEADY_S = 0.005  # between two puts of the steady load: 200 a second
BEFORE_S = 3.0
_PUT = PutRequest(key=b"failover", value=b"v").SerializeToString()


async def measure(bench):
    values = await without_writes(bench, KILLED, bench.size(10, 2))
    slow = {server: [] for server in bench.clusters}
    for server in bench.alternate(bench.size(4, 1)):
        slow[server].append(await slow_for(bench.clusters[server]))
        bench.leaders[server] = await leader_of(bench.clusters[server])
    return [
        Figure(
            "failover",
            "SIGKILL of the leader → first write through another member",
            "s",
            values,
            at_least=0.6,
            aim=0.3,
        ),
        Figure(
            "failover", "SIGKILL of the leader → put p99 at most twice what it was, and stays so", "s", slow
        ),
    ]


async def without_writes(bench, how, turns):
    """Returns the seconds without writes each time the leader ends. how: KILLED or LOST."""
    values = {server: [] for server in bench.clusters}
    for server in bench.alternate(turns):
        if how is LOST:
            await asyncio.sleep(SETTLED_S)
        values[server].append(await end_the_leader(bench.clusters[server], how))
        bench.leaders[server] = await leader_of(bench.clusters[server])
    return values


async def end_the_leader(cluster, how):
    """Returns the seconds without writes. When this returns, the leader serves again, as a follower."""
    leader = await leader_of(cluster)
    other = next(member for member in cluster.members if member is not leader)
    connection = await RawConnection.connect(other.endpoint)
    await first_success(connection)  # etcd refuses writes for a while after 100,000 leases have ended
    # Before the kill: the others may elect a leader before this process notices the end.
    started = time.perf_counter()
    leader.signal(how)
    took = await first_success(connection) - started
    connection.close()
    leader.signal(signal.SIGKILL)
    await Program(leader).wait_exit()
    leader.start()
    await leader.until_ready()
    return took


async def first_success(connection):
    """Returns the time of the first acknowledged put. Sends one every 20 ms, because a put that was forwarded to the
    dead leader is answered late or never."""
    succeeded = asyncio.get_running_loop().create_future()

    def ended(status):
        if not status and not succeeded.done():
            succeeded.set_result(time.perf_counter())

    async with asyncio.timeout(LIMIT_S):
        while not succeeded.done():
            connection.call(PUT, _PUT, None, ended)
            await asyncio.wait((succeeded,), timeout=AGAIN_S)
    return succeeded.result()


async def slow_for(cluster):
    """Returns the seconds in which puts through another member fail or are slower than before. The killed member is
    started again afterwards, and serves when this returns. Raises LoadFailed."""
    leader = await leader_of(cluster)
    other = next(member for member in cluster.members if member is not leader)
    connection = await RawConnection.connect(other.endpoint)
    found = None
    async with steady(connection) as samples:
        await asyncio.sleep(BEFORE_S)
        leader.signal(9)
        killed = time.perf_counter()
        while found is None and time.perf_counter() < killed + LIMIT_S:
            await asyncio.sleep(WINDOW_S)
            # Leaves out windows that are not complete or not answered yet.
            found = recovered(list(samples.values()), killed, time.perf_counter() - 2 * WINDOW_S)
    connection.close()
    await Program(leader).wait_exit()
    leader.start()
    await leader.until_ready()
    if found is None:
        raise LoadFailed(
            f"puts were not as quick as before for {CALM_WINDOWS * WINDOW_S:g} s within {LIMIT_S:g} s"
        )
    return found


@contextlib.asynccontextmanager
async def steady(connection):
    """Sends puts at a fixed rate without waiting for answers. Each latency counts from the planned time."""
    samples = {}

    async def go_on():
        started, number = time.perf_counter(), 0
        while True:
            due = started + number * STEADY_S
            if (wait := due - time.perf_counter()) > 0:
                await asyncio.sleep(wait)
            samples[number] = Sample(due, None)

            def end(status, number=number, due=due):
                samples[number] = Sample(due, None if status else time.perf_counter() - due)

            connection.call(PUT, _PUT, None, end)
            number += 1

    task = asyncio.ensure_future(go_on())
    try:
        yield samples
    except CallFailed as problem:
        raise LoadFailed(str(problem)) from None
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError, CallFailed):
            await task
