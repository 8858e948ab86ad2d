"""Measures the time from the leader's failure until another member acknowledges a write.

A killed process closes its connections, so the other members notice immediately. A frozen process closes nothing, like
a host that has lost power."""

import asyncio
import signal
import time

from benchmarks.harness.bench import leader_of
from benchmarks.harness.raw_client import RawConnection
from benchmarks.harness.unary import PUT
from kvstore.pb.etcdserverpb_pb2 import PutRequest
from tools.launcher.process import Program

KILLED, FROZEN = signal.SIGKILL, signal.SIGSTOP
LIMIT_S = 30.0
RETRY_INTERVAL_S = 0.02
SETTLE_S = 8.0
"""The pause before a leader is frozen, in which kvstore learns that heartbeats arrive regularly."""
_PUT = PutRequest(key=b"failover", value=b"v").SerializeToString()


async def time_without_writes(bench, signal_number):
    """Returns the seconds without writes in each run, by server. `signal_number` is KILLED or FROZEN."""
    values = {server: [] for server in bench.clusters}
    for number, server in enumerate(bench.alternate()):
        if signal_number is FROZEN and number % 2 == 0:
            await asyncio.sleep(SETTLE_S)
        values[server].append(await fail_leader(bench.clusters[server], signal_number))
        bench.leaders[server] = await leader_of(bench.clusters[server])
    return values


async def fail_leader(cluster, signal_number):
    """Returns the seconds without writes. When this returns, the former leader serves again, as a follower."""
    leader = await leader_of(cluster)
    other = next(member for member in cluster.members if member is not leader)
    connection = await RawConnection.connect(other.endpoint)
    await first_success(connection)
    # The clock starts before the signal, because the others may elect a leader before this process notices the exit.
    started = time.perf_counter()
    leader.signal(signal_number)
    elapsed_s = await first_success(connection) - started
    connection.close()
    leader.signal(signal.SIGKILL)
    await Program(leader).wait_exit()
    leader.start()
    await leader.until_ready()
    return elapsed_s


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
            await asyncio.wait((succeeded,), timeout=RETRY_INTERVAL_S)
    return succeeded.result()
