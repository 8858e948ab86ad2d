"""Running programs recover from changes in their environment."""

import subprocess
import sys

import pytest

from tools.launcher.hosts import require_namespaces


@pytest.mark.deep
@pytest.mark.timeout(600)
@pytest.mark.parametrize("only", ["firewall", pytest.param("", marks=pytest.mark.deep)])
def test_everything_works_again_without_a_restart(only):
    require_namespaces()
    command = [sys.executable, "-m", "tests.system.surroundings", "--only", only]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout[-3000:] + result.stderr[-3000:]
