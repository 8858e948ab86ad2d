"""Measures gets and ranges at the leader. For a linearizable read, both servers ask a majority."""

import random
import time

from benchmarks.harness.load import Shape, run_h2load, write_request
from benchmarks.harness.raw_client import RawConnection
from benchmarks.harness.unary import RANGE, fill, pipeline
from benchmarks.reports.figures import Figure
from kvstore.pb.etcdserverpb_pb2 import RangeRequest

KEYS = 10_000
SIZES = (10, 100, 1_000, 10_000)


async def measure(bench):
    for server in bench.clusters:
        await fill(bench.leaders[server].endpoint, "range/", KEYS)
    key = b"range/00000007"
    linearizable, serializable = RangeRequest(key=key), RangeRequest(key=key, serializable=True)
    busy, lone = Shape(8, 32, bench.size(60_000, 15_000)), Shape(1, 1, 2_000)
    some = Shape(32, 1, bench.size(20_000, 5_000))
    figures = [
        await rate(bench, "linearizable get", "1 client", linearizable, lone),
        await rate(bench, "linearizable get", "32 x 1 in flight", linearizable, some),
        await rate(bench, "linearizable get", "8 x 32 in flight", linearizable, busy, (1.2, 2.0)),
        await rate(bench, "serializable get", "1 client", serializable, lone),
        await rate(bench, "serializable get", "32 x 1 in flight", serializable, some),
        await rate(bench, "serializable get", "8 x 32 in flight", serializable, busy),
    ]
    figures.append(await first_page(bench))
    for size in SIZES:
        figures.append(await ranges(bench, size))
    return figures


async def rate(bench, kind, load, request, shape, wanted=None):
    values = await rates(bench, request, shape)
    return Figure(kind, f"{kind}, {load}", "/s", values, float(shape.in_flight), *(wanted or (None, None)))


async def ranges(bench, size):
    request = RangeRequest(key=b"range/", range_end=b"range/%08d" % size)
    shape = Shape(4, 1, max(20, bench.size(1_000_000, 200_000) // (size + 200)))
    at_least, aim = (1.0, 2.0) if size == 1_000 else (None, None)
    values = await rates(bench, request, shape)
    return Figure("range", f"of {size:,} keys, 4 x 1 in flight", "/s", values, float(size), at_least, aim)


async def other_ranges(endpoint, prefix, keys, calls):
    """Reads 1,000 keys from anywhere among `keys` keys with every call, with 4 in flight, so that no server has the
    last ones at hand. Returns the calls per second."""
    places = random.Random(1)
    firsts = (places.randrange(keys - 1_000) for _ in range(calls))
    requests = (
        RangeRequest(
            key=f"{prefix}{first:08}".encode(), range_end=f"{prefix}{first + 1_000:08}".encode()
        ).SerializeToString()
        for first in firsts
    )
    connections = [await RawConnection.connect(endpoint) for _ in range(4)]
    started = time.perf_counter()
    await pipeline(connections, RANGE, requests, 1)
    took = time.perf_counter() - started
    for connection in connections:
        connection.close()
    return calls / took


async def first_page(bench):
    """Measures a range with a limit. Both servers also have to count all keys."""
    request = RangeRequest(key=b"range/", range_end=b"range0", limit=10)
    values = await rates(bench, request, Shape(4, 1, bench.size(2_000, 400)))
    return Figure("get", f"the first 10 of {KEYS:,} keys, 4 x 1 in flight", "/s", values)


async def rates(bench, request, shape):
    path = write_request(bench.folder, request)
    values = {server: [] for server in bench.clusters}
    for server in bench.alternate():
        url = f"http://{bench.leaders[server].endpoint}{RANGE}"
        values[server].append((await run_h2load(url, shape, path)).per_s)
    return values
