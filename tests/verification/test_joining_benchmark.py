"""Short runs of the benchmark of real hosts."""

import subprocess
import sys
from pathlib import Path

import pytest

from tools.launcher.hosts import require_namespaces


@pytest.mark.deep
@pytest.mark.parametrize(
    "events",
    [
        pytest.param(["instances"], marks=pytest.mark.slow),
        pytest.param(["idle", "restart", "setting", "rotation", "boot"], marks=pytest.mark.deep),
    ],
)
def test_each_event_succeeds_and_has_a_row(events):
    require_namespaces()
    command = [sys.executable, "-m", "benchmarks.cases.hosts.joining", "4", "--build=.", "--timeout=90"]
    command += ["--idle=2", "--settle=1", "--instances=1", "--events", *events]
    result = subprocess.run(
        command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    rows = {name: cells for name, *cells in map(str.split, result.stdout.splitlines())}
    for event in ("join", *events):
        _, plain_ms, _, members_ms, *_ = rows[event]
        assert float(plain_ms) > 0 and float(members_ms) > 0
