"""Programs that people run on etcd, run on kvstore."""

import shutil
import subprocess
import sys
import time

from tools.launcher.waiting import wait_for

LIMIT_S = 120.0


def wait_until(condition, what):
    """Returns the seconds that it took."""
    started = time.monotonic()
    wait_for(condition, what, LIMIT_S)
    return time.monotonic() - started


def environment(place, packages, python=sys.executable):
    """A Python environment with these packages, made the first time. Returns the folder of its programs."""
    stamp = place / "complete"
    if not stamp.exists():
        shutil.rmtree(place, ignore_errors=True)
        subprocess.run([python, "-m", "venv", place], check=True)
        pip = [place / "bin" / "pip", "install", "--quiet", "--disable-pip-version-check"]
        subprocess.run([*pip, *packages], check=True)
        stamp.touch()
    return place / "bin"


def told(what, seconds):
    print(f"{what:<90}{seconds:>6.1f} s", flush=True)
