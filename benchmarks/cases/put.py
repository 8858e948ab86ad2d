"""Measures puts. Both servers answer a put only when it is on the disks of a majority."""

import itertools
import time

from benchmarks.cases.memory import memory_of
from benchmarks.harness.load import Shape, put_request, run_h2load, write_request
from benchmarks.harness.raw_client import RawConnection
from benchmarks.harness.unary import PUT, pipeline, puts
from benchmarks.reports.figures import Figure

SHAPES = (Shape(1, 1, 2_000), Shape(32, 1, 16_000), Shape(8, 32, 60_000), Shape(10, 100, 60_000))
WANTED = {"32 x 1": (1.6, 2.0), "8 x 32": (2.2, 3.0)}
LARGE = ((4_096, Shape(8, 16, 20_000)), (102_400, Shape(8, 2, 1_500)))
MANY_KEYS = 50_000


async def measure(bench):
    idle = {server: memory(cluster) for server, cluster in bench.clusters.items()}
    figures = [await measure_shape(bench, shape) for shape in SHAPES]
    after = {server: memory(cluster) for server, cluster in bench.clusters.items()}
    figures.append(await latency(bench))
    for value_bytes, shape in LARGE:
        figures.append(await measure_value_size(bench, value_bytes, shape))
    figures.append(await many_keys(bench))
    figures += memory_figures("memory", "of a member, idle", idle)
    figures += memory_figures("memory", "of a member, after the puts", after, wanted=(0.5, 0.35))
    return figures


async def measure_shape(bench, shape):
    values = await rates(bench, shape, 256)
    at_least, aim = WANTED.get(str(shape), (None, None))
    return Figure("put", f"{shape} in flight", "/s", values, float(shape.in_flight), at_least, aim)


async def measure_value_size(bench, value_bytes, shape):
    values = await rates(bench, shape, value_bytes)
    return Figure("put of large values", f"{value_bytes:,} bytes, {shape} in flight", "/s", values)


async def rates(bench, shape, value_bytes):
    request = write_request(bench.folder, put_request(value_bytes))
    smaller = bench.size(shape, Shape(shape.connections, shape.streams, max(300, shape.calls // 4)))
    values = {server: [] for server in bench.clusters}
    for server in bench.alternate():
        url = f"http://{bench.leaders[server].endpoint}{PUT}"
        values[server].append((await run_h2load(url, smaller, request)).per_s)
    return values


async def latency(bench):
    request = write_request(bench.folder, put_request())
    values = {server: [] for server in bench.clusters}
    for server in bench.alternate(3 * bench.turns):  # each takes a second, and the results vary
        url = f"http://{bench.leaders[server].endpoint}{PUT}"
        values[server].append((await run_h2load(url, Shape(1, 1, 1_000), request, log=True)).p50_ms)
    return Figure("put", "latency p50, 1 client", "ms", values, at_least=0.75, aim=0.6)


async def many_keys(bench):
    """Measures puts of new keys. kvstore's own client sends them, which needs more CPU than h2load."""
    count = bench.size(MANY_KEYS, 5_000)
    values = {server: [] for server in bench.clusters}
    turn = itertools.count()
    for server in bench.alternate():
        endpoint = bench.leaders[server].endpoint
        connections = [await RawConnection.connect(endpoint) for _ in range(8)]
        started = time.perf_counter()
        await pipeline(connections, PUT, puts(f"many/{next(turn)}/", count), 32)
        values[server].append(count / (time.perf_counter() - started))
        for connection in connections:
            connection.close()
    return Figure("put", "a key of its own each, 8 x 32 in flight, our client", "/s", values)


def memory(cluster):
    """Returns the memory of the median member."""
    each = sorted(memory_of(m.pid) for m in cluster.members)
    return each[len(each) // 2]


def memory_figures(group, name, by_server, wanted=(None, None)):
    """Returns two figures: resident memory, and the part of it that is not file pages."""
    resident = {server: [memory.resident] for server, memory in by_server.items()}
    anonymous = {server: [memory.anonymous] for server, memory in by_server.items()}
    return [
        Figure(group, name, "MiB", resident, at_least=wanted[0], aim=wanted[1]),
        Figure(group, f"{name}, without the pages of files", "MiB", anonymous),
    ]
