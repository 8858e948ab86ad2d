"""Running programs get over what changes around them."""

import subprocess
import sys

import pytest

from tools.launcher.hosts import require_namespaces


@pytest.mark.timeout(600)
@pytest.mark.parametrize("only", ["forgotten", pytest.param("", marks=pytest.mark.deep)])
def test_everything_works_again_without_a_restart(only):
    require_namespaces()
    command = [sys.executable, "-m", "tests.system.surroundings", "--only", only]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
