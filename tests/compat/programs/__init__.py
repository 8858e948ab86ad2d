"""Runs real applications that use etcd against kvstore."""

import shutil
import subprocess
import sys
import time

from tools.launcher.waiting import wait_for

LIMIT_S = 120.0


def wait_until(condition, description):
    """Waits until the condition holds, and returns the elapsed seconds."""
    started = time.monotonic()
    wait_for(condition, description, LIMIT_S)
    return time.monotonic() - started


def virtual_environment(directory, packages, python=sys.executable):
    """Creates a virtual environment with these packages unless it exists. Returns its bin directory."""
    stamp = directory / "complete"
    if not stamp.exists():
        shutil.rmtree(directory, ignore_errors=True)
        subprocess.run([python, "-m", "venv", directory], check=True)
        pip = [directory / "bin" / "pip", "install", "--quiet", "--disable-pip-version-check"]
        subprocess.run([*pip, *packages], check=True)
        stamp.touch()
    return directory / "bin"


def report_duration(description, seconds):
    print(f"{description:<90}{seconds:>6.1f} s", flush=True)
