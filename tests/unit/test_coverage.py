"""`make coverage` measures child processes, however they start and end."""

import os
import subprocess
import sys

import pytest

from tests.support.pages import ROOT

PARENT = """
import subprocess, sys

for package, flags, stop in ("kvstore", [], "kill"), ("raft", ["-I", "-S"], "terminate"):
    command = [sys.executable, *flags, f"{package}/child.py"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as child:
        child.stdout.readline()
        getattr(child, stop)()
    assert child.returncode == {"kill": -9, "terminate": -15}[stop]
"""
CHILD = """
import time

if time.time():
    print(flush=True); time.sleep(60)
else:
    print("not reached")
"""


@pytest.mark.slow
def test_killed_and_isolated_children_are_reported_by_package(tmp_path):
    def run(*arguments):
        environment = {"PATH": os.defpath, "COVERAGE_RCFILE": str(ROOT / "pyproject.toml")}
        return subprocess.check_output(
            [sys.executable, "-m", *arguments], cwd=tmp_path, env=environment, text=True
        )

    (tmp_path / "parent.py").write_text(PARENT)
    for package in ("kvstore", "raft"):
        (tmp_path / package).mkdir()
        (tmp_path / package / "child.py").write_text(CHILD)
    run("coverage", "run", "parent.py")
    run("coverage", "combine")
    run("coverage", "json")
    _, *rows = run("tests.support.coverage.report", "coverage.json").splitlines()
    assert [row.split() for row in rows] == [
        ["kvstore", "4", "75.0%", "2", "50.0%"],
        ["raft", "4", "75.0%", "2", "50.0%"],
        ["total", "8", "75.0%", "4", "50.0%"],
    ]
