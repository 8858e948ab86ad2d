"""A short run of the benchmark in which hosts join concurrently with one token."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tools.launcher.hosts import require_namespaces


@pytest.mark.slow
def test_two_hosts_join_and_serve_the_site():
    require_namespaces()
    command = [sys.executable, "-m", "benchmarks.cases.hosts.joining", "2", "--timeout=60"]
    result = subprocess.run(
        command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert float(re.search(r"per joining host: (\S+) CPU seconds", result.stdout)[1]) > 0
