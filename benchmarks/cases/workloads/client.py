"""Compares the Python client with other asyncio clients, each against a single kvstore member.

All clients do the same work: each lock revokes its lease, and every key and value of the range is read. The values have
256 bytes. A lock of kvstore's client takes four writes. That client returns a range as a list of KeyValue, whereas
aetcd converts each key on access.
"""

import os
import re
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

from benchmarks.cases.workloads import client_load
from benchmarks.cases.workloads.usage import single_member
from benchmarks.harness.bench import RATE_RUN_S, Bench
from benchmarks.harness.load import LoadFailed
from benchmarks.reports.figures import KVSTORE, Figure
from benchmarks.reports.sections import HEADLINE

ROOT = Path(__file__).parents[3]
VERSIONS = {"aetcd": "1.0.0", "etcd-client-py": "0.6.1"}
"""The version of each library, as in tools/make/environment.mk."""
ROWS = {
    f"{client_load.GET_TASKS} concurrent gets": ("gets", {"aetcd": 2.0, "etcd-client-py": 4.0}),
    "acquiring and releasing an uncontended lock": ("lock", {"aetcd": 1.0}),
    f"reading a range of {client_load.RANGE_KEYS:,} keys": ("range", {"aetcd": 1.0}),
    f"CPU time of values() with {client_load.RANGE_KEYS:,} keys": ("values", {"aetcd": 0.8}),
}
"""The workload of each row, and the target for the ratio to each library."""


async def measure(bench: Bench) -> list[Figure]:
    figures = []
    for row in filter(re.compile(bench.rows).search, ROWS):
        workload, targets = ROWS[row]
        unit = "ms" if row.startswith("CPU time") else "/s"
        results = await _results(bench, workload, targets, unit)
        figures += [
            Figure(
                HEADLINE,
                f"Python client, {row}, compared with {name} {VERSIONS[name]}",
                unit,
                {KVSTORE: results[KVSTORE], name: results[name]},
                at_least=target,
            )
            for name, target in targets.items()
        ]
    return figures


async def _results(bench: Bench, workload: str, peers: Iterable[str], unit: str) -> dict[str, list[float]]:
    """Returns the rate ("/s") or the CPU time per operation ("ms") of each run, by library. Raises LoadFailed."""
    pythons = {KVSTORE: sys.executable}
    for name in peers:
        environment = f".cache/{name}-{VERSIONS[name]}"
        _run("make", f"{environment}/.got")
        pythons[name] = f"{environment}/bin/python"
    results = defaultdict(list)
    for name in bench.alternate(servers=tuple(pythons)):
        async with single_member(bench, KVSTORE) as member:
            arguments = name, member.endpoint, workload, str(bench.size(RATE_RUN_S, 0.3))
            per_s, cpu_s = map(float, _run(pythons[name], "-P", client_load.__file__, *arguments).split())
            results[name].append(per_s if unit == "/s" else cpu_s * 1000)
    return results


def _run(*command: str) -> str:
    """Returns the output of a command, which imports the build that is measured. Raises LoadFailed."""
    server = os.environ.get("SERVER_PROGRAM")
    environment = {**os.environ, "PYTHONPATH": str(Path(server).absolute().parent.parent if server else ROOT)}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        raise LoadFailed(f"{' '.join(command)} failed: {done.stderr}")
    return done.stdout
