"""Measures the database file of one member after a compaction and a defragmentation, while a client keeps writing."""

import contextlib
from collections import defaultdict

from benchmarks.cases.background_load import compact, put_continuously
from benchmarks.cases.workloads.large_values import pods, verify, write_in_txns
from benchmarks.cases.workloads.usage import MIB, database_mib, single_member, wait_until_idle
from benchmarks.harness.bench import Bench
from benchmarks.harness.raw_client import RawConnection
from benchmarks.reports.figures import KVSTORE, Figure
from benchmarks.reports.sections import MAINTENANCE

DEFRAGMENT = "/etcdserverpb.Maintenance/Defragment"
KEYS = 4_000
"""With values of 4 kB, these keys are 16 MiB of data."""
DATA = "keys and values"


async def measure(bench: Bench) -> list[Figure]:
    versions = bench.size(8, 3)
    data_mib = sum(len(put.key) + len(put.value) for put in pods(KEYS)) / MIB
    sizes, waits = defaultdict(list), defaultdict(list)
    for server in bench.alternate():
        async with single_member(bench, server) as member:
            for _ in range(versions):
                await write_in_txns(member.endpoint, pods(KEYS))
            await compact(member.endpoint)
            await wait_until_idle(member.pid)
            before_mib = database_mib(member)
            with contextlib.closing(await RawConnection.connect(member.endpoint)) as connection:
                async with put_continuously(member.endpoint) as latencies_s:
                    await connection.ask(DEFRAGMENT, b"")
            await wait_until_idle(member.pid)
            sizes[server].append(database_mib(member))
            waits[server].append(1e3 * max(latencies_s))
            await verify(member.endpoint, KEYS, versions)
        bench.say(
            f"{server}: from {before_mib:.0f} to {sizes[server][-1]:.0f} MiB, during {len(latencies_s):,} puts"
        )
    file_and_data = {KVSTORE: sizes[KVSTORE], DATA: [data_mib] * len(sizes[KVSTORE])}
    return [
        Figure(MAINTENANCE, "database file after compaction and defrag", "MiB", dict(sizes)),
        Figure(MAINTENANCE, "the same file, relative to its data", "MiB", file_and_data, at_least=1.5),
        Figure(MAINTENANCE, "slowest put during defrag", "ms", dict(waits)),
    ]
