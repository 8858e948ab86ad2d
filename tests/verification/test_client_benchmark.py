"""The lock and range rows of the case `client` run with small loads on a real member."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
LIMIT_S = 240


@pytest.mark.deep
@pytest.mark.timeout(LIMIT_S + 10)
def test_lock_and_range_rows_measure_both_libraries(tmp_path):
    output = tmp_path / "figures.json"
    command = [sys.executable, "-m", "benchmarks", "client", "--rows=lock|range", "--quick", "--turns=1"]
    result = subprocess.run(
        [*command, f"--json={output}"], cwd=ROOT, capture_output=True, text=True, timeout=LIMIT_S
    )
    assert result.returncode == 0, result.stdout + result.stderr
    lock, large_range = json.loads(output.read_text())
    assert "lock" in lock["name"] and "range" in large_range["name"]
    for figure in (lock, large_range):
        assert min(*figure["values"]["kvstore"], *figure["values"]["aetcd"]) > 0, figure
