"""Measures the rate of lease renewals.

kvstore stores the remaining TTL of a lease that has not been renewed within the first tenth of its TTL, so that a new
leader does not extend the lease. The first renewal of such a lease writes to the log, and later ones do not."""

import asyncio
import contextlib
import time
from collections import defaultdict
from statistics import fmean

from benchmarks.harness.bench import leader_of
from benchmarks.harness.load import LoadFailed
from benchmarks.harness.raw_client import RawConnection
from benchmarks.harness.unary import pipeline
from benchmarks.reports.figures import Figure
from benchmarks.reports.sections import ONE_HOST
from kvstore.pb import etcdserverpb_pb2 as pb

GRANT = "/etcdserverpb.Lease/LeaseGrant"
KEEP_ALIVE = "/etcdserverpb.Lease/LeaseKeepAlive"
TTL_S = 30
AGING_S = 5.0  # a tenth of the TTL, and time for the leader to store the remaining TTLs
RENEWALS_IN_FLIGHT = 1_000  # fits into the smallest window of a stream, which the raw client does not check
LIMIT_S = 120.0


async def measure(bench):
    count, first = bench.size(30_000, 5_000), first_id()
    first_rates, later_rates = defaultdict(list), defaultdict(list)
    for server in bench.alternate():
        first_s, later_s = [], []
        # A lease has only one first renewal, so a longer run needs further clusters.
        while not bench.is_long_enough(sum(first_s)):
            async with bench.separate_cluster(server) as cluster:
                leader = await leader_of(cluster)
                with contextlib.closing(await RawConnection.connect(leader.endpoint)) as connection:
                    await grant_leases([connection], first, count, TTL_S)
                    await asyncio.sleep(AGING_S)
                    first_s.append(await renew_all(connection, first, count))
                    while sum(later_s) < sum(first_s):
                        later_s.append(await renew_all(connection, first, count))
        first_rates[server].append(count / fmean(first_s))
        later_rates[server].append(count / fmean(later_s))
    name = f"renewals of {count:,} leases on one stream"
    return [
        Figure(ONE_HOST, f"first {name}, after a sixth of their TTL", "/s", dict(first_rates)),
        Figure(ONE_HOST, f"later {name}", "/s", dict(later_rates)),
    ]


def first_id():
    """Returns the first id of a range of leases that are not in use."""
    return 1 + (time.time_ns() & 0xFFFF_FFFF_FFFF)


async def grant_leases(connections, first, count, ttl_s):
    """Grants `count` leases, with ids from `first` on."""
    grants = (pb.LeaseGrantRequest(ID=first + n, TTL=ttl_s).SerializeToString() for n in range(count))
    await pipeline(connections, GRANT, grants, 64)


async def renew_all(connection, first, count):
    """Renews each lease once, on one stream. Returns the seconds it took. Raises LoadFailed if a lease did not exist
    any more."""
    sent, answered, expired = 0, 0, 0
    done = asyncio.get_running_loop().create_future()

    def send():
        nonlocal sent
        if sent < count:
            connection.send(stream, pb.LeaseKeepAliveRequest(ID=first + sent).SerializeToString())
            sent += 1

    def on_message(message):
        nonlocal answered, expired
        answered += 1
        expired += pb.LeaseKeepAliveResponse.FromString(message).TTL <= 0
        send()
        if answered == count:
            done.set_result(None)

    def end(status):
        if not done.done():
            done.set_exception(LoadFailed(f"the stream of renewals ended: {status}"))

    started = time.perf_counter()
    stream = connection.open(KEEP_ALIVE, on_message, end)
    for _ in range(RENEWALS_IN_FLIGHT):
        send()
    async with asyncio.timeout(LIMIT_S):
        await done
    elapsed_s = time.perf_counter() - started
    connection.reset(stream)
    if expired:
        raise LoadFailed(
            f"{expired} of {count:,} leases had ended before they were renewed: this machine is too slow"
        )
    return elapsed_s
