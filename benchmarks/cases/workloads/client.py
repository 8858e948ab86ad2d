"""Compares the rate of concurrent gets of three asyncio clients, all against the same kvstore member."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

from benchmarks.cases.workloads.usage import single_member
from benchmarks.harness.bench import Bench
from benchmarks.harness.load import LoadFailed
from benchmarks.reports.figures import KVSTORE, Figure
from benchmarks.reports.sections import HEADLINE

ROOT = Path(__file__).parents[3]
PEERS = {"aetcd": ("1.0.0", 2.0), "etcd-client-py": ("0.5.1", 4.0)}
"""Each library's version, as in the Makefile, and the target for the ratio."""
TASKS = 64


async def measure(bench: Bench) -> list[Figure]:
    pythons = {KVSTORE: sys.executable}
    for name, (version, _) in PEERS.items():
        _run("make", f".cache/{name}-{version}/.got")
        pythons[name] = f".cache/{name}-{version}/bin/python"
    script, rates = str(Path(__file__).with_name("client_gets.py")), defaultdict(list)
    async with single_member(bench, KVSTORE) as member:
        for name in bench.alternate(servers=tuple(pythons)):
            arguments = name, member.endpoint, str(TASKS), str(bench.size(2.0, 0.3))
            rates[name].append(float(_run(pythons[name], "-P", script, *arguments)))
    return [
        Figure(
            HEADLINE,
            f"Python client, {TASKS} concurrent gets, compared with {name} {version}",
            "/s",
            {KVSTORE: rates[KVSTORE], name: rates[name]},
            at_least=target,
        )
        for name, (version, target) in PEERS.items()
    ]


def _run(*command: str) -> str:
    """Returns the output of a command, which imports the build that is measured. Raises LoadFailed."""
    server = os.environ.get("SERVER_PROGRAM")
    environment = {**os.environ, "PYTHONPATH": str(Path(server).absolute().parent.parent if server else ROOT)}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        raise LoadFailed(f"{' '.join(command)} failed: {done.stderr}")
    return done.stdout
