"""Measures one member with values of 4 kB, the size of a Kubernetes pod: single puts, and transactions of 100 puts.

Bytes written are counted at the block device.
"""

import contextlib
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from random import Random

from benchmarks.cases.cpu import cpu_s
from benchmarks.cases.workloads.usage import (
    commit,
    database_mib,
    device_written_mib,
    single_member,
)
from benchmarks.harness.bench import Bench
from benchmarks.harness.load import LoadFailed
from benchmarks.harness.raw_client import RawConnection
from benchmarks.harness.unary import PUT, RANGE, TXN, group_in_txns, pipeline
from benchmarks.reports.figures import Figure
from benchmarks.reports.sections import MAINTENANCE
from kvstore.pb.etcdserverpb_pb2 import PutRequest, RangeRequest, RangeResponse

VALUE_BYTES = 4_100
PREFIX = b"/registry/pods/"
CLIENTS, PUTS_PER_TXN = 32, 100


async def measure(bench: Bench) -> list[Figure]:
    return [*await measure_puts(bench), *await measure_txns(bench)]


async def measure_puts(bench: Bench) -> list[Figure]:
    count = bench.size(20_000, 5_000)
    requests = [put.SerializeToString() for put in pods(count)]
    rates = defaultdict(list)
    for server in bench.alternate():
        async with single_member(bench, server) as member:
            with contextlib.ExitStack() as stack:
                connections = [
                    stack.enter_context(contextlib.closing(await RawConnection.connect(member.endpoint)))
                    for _ in range(CLIENTS)
                ]
                started, versions, elapsed_s = time.perf_counter(), 0, 0.0
                while not bench.is_long_enough(elapsed_s):
                    await pipeline(connections, PUT, iter(requests), 1)
                    versions, elapsed_s = versions + 1, time.perf_counter() - started
                rates[server].append(versions * count / elapsed_s)
            await verify(member.endpoint, count, versions=versions)
        bench.say(f"{server}: {rates[server][-1]:,.0f} puts per second")
    return [Figure(MAINTENANCE, "puts of 4 kB, 32 clients, one member", "/s", dict(rates), at_least=2.5)]


async def measure_txns(bench: Bench) -> list[Figure]:
    """Writes every key twice. The size of the database is measured after the first pass."""
    count = bench.size(10_000, 4_000)
    cpu, written, sizes = defaultdict(list), defaultdict(list), defaultdict(list)
    for server in bench.alternate():
        async with single_member(bench, server) as member:
            pid = member.pid
            written_before, cpu_before = device_written_mib(member.data_dir), cpu_s(pid)
            await write_in_txns(member.endpoint, pods(count))
            await commit(member, 1)
            sizes[server].append(database_mib(member))
            await write_in_txns(member.endpoint, pods(count))
            await commit(member, 2)
            cpu[server].append(cpu_s(pid) - cpu_before)
            if written_before is not None:
                written[server].append(device_written_mib(member.data_dir) - written_before)
            await verify(member.endpoint, count, versions=2)
        bench.say(f"{server}: {cpu[server][-1]:.2f} s of CPU time, database of {sizes[server][-1]:.0f} MiB")
    if not written:
        bench.say(f"bytes written are not measured: {bench.folder} is not on a block device; set TMPDIR")
    rows = (
        ("transactions of 100 puts of 4 kB: CPU time", "s", cpu, 1.0),
        ("transactions of 100 puts of 4 kB: written to the block device", "MiB", written, 1.2),
        (f"database file with {count:,} values of 4 kB", "MiB", sizes, 1.3),
    )
    return [
        Figure(MAINTENANCE, name, unit, dict(values), at_least=limit)
        for name, unit, values, limit in rows
        if values
    ]


def pods(count: int) -> Iterator[PutRequest]:
    """Yields puts of distinct keys in random order. Every call yields the same keys and values."""
    random = Random(1)
    for _ in range(count):
        key = PREFIX + b"default/web-%016x" % random.getrandbits(64)
        yield PutRequest(key=key, value=random.randbytes(VALUE_BYTES))


async def write_in_txns(endpoint: str, puts: Iterable[PutRequest]) -> None:
    with contextlib.closing(await RawConnection.connect(endpoint)) as connection:
        await pipeline([connection], TXN, group_in_txns(iter(puts), PUTS_PER_TXN), 1)


async def verify(endpoint: str, count: int, versions: int) -> None:
    """Raises LoadFailed unless the store has exactly the keys and values of pods(count), in the given version."""
    request = RangeRequest(key=PREFIX, range_end=PREFIX[:-1] + b"0")
    with contextlib.closing(await RawConnection.connect(endpoint)) as connection:
        kvs = RangeResponse.FromString(await connection.ask(RANGE, request.SerializeToString())).kvs
    expected = sorted((put.key, put.value, versions) for put in pods(count))
    if [(kv.key, kv.value, kv.version) for kv in kvs] != expected:
        raise LoadFailed(f"the {len(kvs):,} keys at {endpoint} differ from the {count:,} that were written")
