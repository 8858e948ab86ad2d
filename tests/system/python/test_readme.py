"""Runs the README's commands that install kvstore, in a new copy of the tree and with the system's own Python.

tests/system/containers runs the README's commands that need Docker.
"""

import os
import re
import subprocess

import pytest

from tests.support.pages import INSTALL, ROOT, run_readme
from tests.system.installed import copy_tracked
from tools.launcher.programs import clean_environment, require_program

pytestmark = [pytest.mark.deep, pytest.mark.timeout(600)]


@pytest.fixture
def clone(tmp_path):
    copy_tracked(tmp_path / "kvstore")
    return tmp_path / "kvstore"


def run(script, folder):
    """Runs commands of the README, asserts that they succeed, and returns their output."""
    assert script in (ROOT / "README.md").read_text()
    environment = {name: value for name, value in clean_environment().items() if not name.startswith("MAKE")}
    result = subprocess.run(
        ["bash", "-ec", script], cwd=folder, env=environment, capture_output=True, text=True
    )
    assert result.returncode == 0, result.stdout[-3000:] + result.stderr[-3000:]
    return result.stdout


def test_the_demo_passes_with_haproxy(clone):
    require_program("haproxy")
    assert re.search(r"HAProxy on \S+ is driven from the same store", run("make demo", clone))


def test_the_quick_start_works(clone, tmp_path):
    run(INSTALL, clone)
    run_readme(tmp_path, {"PATH": f"{clone}/.venv/bin:{os.defpath}"})
