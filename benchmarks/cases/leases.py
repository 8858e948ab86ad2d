"""Measures leases: the rate of renewals, and the latency of puts while many leases expire at the same time."""

import asyncio
import time
from dataclasses import dataclass, field

from benchmarks.cases.upkeep import put_continuously
from benchmarks.harness.load import LoadFailed
from benchmarks.harness.raw_client import RawConnection
from benchmarks.harness.unary import RANGE, TXN, group_in_txns, pipeline
from benchmarks.reports.figures import Figure, percentile
from kvstore.pb import etcdserverpb_pb2 as pb

GRANT = "/etcdserverpb.Lease/LeaseGrant"
KEEP_ALIVE = "/etcdserverpb.Lease/LeaseKeepAlive"
TTL_S = 8
PUTS_OF_A_TXN = 100
# As many as fit into the smallest window of a stream, which the raw client does not check.
RENEWALS_IN_FLIGHT = 1_000
LEASES = 10_000
LIMIT_S = 120.0


async def measure(bench):
    turns = 1 if bench.quick else 2
    return await measure_expiry(bench, bench.size(LEASES, 2_000), turns)


def first_id():
    """Returns the first id of a range of leases that are not in use."""
    return 1 + (time.time_ns() & 0xFFFF_FFFF_FFFF)


async def grant_leases(connections, first, count, ttl_s):
    """Grants `count` leases, with ids from `first` on."""
    grants = (pb.LeaseGrantRequest(ID=first + n, TTL=ttl_s).SerializeToString() for n in range(count))
    await pipeline(connections, GRANT, grants, 64)


def puts_with_leases(prefix, first, count):
    """Yields a put for each lease, with a key of its own."""
    return (pb.PutRequest(key=b"%b%d" % (prefix, n), value=b"v", lease=first + n) for n in range(count))


async def count_keys(connection, prefix):
    """Returns the number of keys with this prefix."""
    end = prefix[:-1] + bytes((prefix[-1] + 1,))
    request = pb.RangeRequest(key=prefix, range_end=end, count_only=True)
    return pb.RangeResponse.FromString(await connection.ask(RANGE, request.SerializeToString())).count


async def renew_all(connection, first, count):
    """Renews each lease once, on one stream. Returns the seconds it took. Raises LoadFailed if a lease did not exist
    any more."""
    sent, answered, gone = 0, 0, 0
    done = asyncio.get_running_loop().create_future()

    def send():
        nonlocal sent
        if sent < count:
            connection.send(stream, pb.LeaseKeepAliveRequest(ID=first + sent).SerializeToString())
            sent += 1

    def on_message(message):
        nonlocal answered, gone
        answered += 1
        gone += pb.LeaseKeepAliveResponse.FromString(message).TTL <= 0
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
    took = time.perf_counter() - started
    connection.reset(stream)
    if gone:
        raise LoadFailed(
            f"{gone} of {count:,} leases had ended before they were renewed: this machine is too slow"
        )
    return took


@dataclass(slots=True)
class ExpiryResults:
    """Results of one server, a value for each turn."""

    renewals: list[float] = field(default_factory=list)  # per second
    took_s: list[float] = field(default_factory=list)  # from the first expiry to the last
    p99_ms: list[float] = field(default_factory=list)
    slowest_ms: list[float] = field(default_factory=list)


async def measure_expiry(bench, count, turns):
    """Grants leases with one key each, and renews them once within their TTL, so that they expire together."""
    results = {server: ExpiryResults() for server in bench.clusters}
    for server in bench.alternate(turns):
        await expire_together(bench.leaders[server].endpoint, count, results[server])
    name = f"{count:,} leases"
    return [
        Figure(
            "leases", f"renewals of {name} on one stream", "/s", {s: f.renewals for s, f in results.items()}
        ),
        Figure(
            "leases",
            f"{name} that end together, first key gone → last",
            "s",
            {s: f.took_s for s, f in results.items()},
        ),
        Figure("upkeep", f"put p99 while {name} end", "ms", {s: f.p99_ms for s, f in results.items()}),
        Figure(
            "upkeep",
            f"slowest put while {name} end",
            "ms",
            {s: f.slowest_ms for s, f in results.items()},
            at_least=0.3,
            aim=0.1,
        ),
    ]


async def expire_together(endpoint, count, results):
    """Measures one turn. Only puts between the first and the last expiry count."""
    connections = [await RawConnection.connect(endpoint) for _ in range(4)]
    prefix, first = b"ending/", first_id()
    await grant_leases(connections, first, count, TTL_S)
    await pipeline(connections, TXN, group_in_txns(puts_with_leases(prefix, first, count), PUTS_OF_A_TXN), 4)
    results.renewals.append(count / await renew_all(connections[0], first, count))
    async with asyncio.timeout(TTL_S + LIMIT_S), put_continuously(endpoint) as took:
        while await count_keys(connections[0], prefix) == count:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        began, before = time.perf_counter(), len(took)
        while await count_keys(connections[0], prefix):  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        results.took_s.append(time.perf_counter() - began)
        meanwhile = took[before:] or took[-1:]
    results.p99_ms.append(1e3 * percentile(meanwhile, 0.99))
    results.slowest_ms.append(1e3 * max(meanwhile))
    for connection in connections:
        connection.close()
