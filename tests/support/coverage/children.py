"""A plugin that lets coverage.py measure processes that are killed, or that start without the site module.

coverage.py saves its data when a process exits, but most members in tests end with SIGKILL. Every measured process
loads this plugin.
"""

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import coverage

SAVE_AND_DIE = signal.SIGRTMIN + 7
SAVE_TIMEOUT_S = 5.0
"""The seconds after which a process that is too busy to save its data is killed anyway."""
POLL_S = 0.01
_kill, _execv, _popen_init = os.kill, os.execv, subprocess.Popen.__init__


def coverage_init(registry, options):
    """Installs the hooks. coverage.py calls this function before it starts to measure."""
    signal.signal(SAVE_AND_DIE, lambda *_: kill(os.getpid(), signal.SIGKILL))
    os.kill, os.execv, subprocess.Popen.__init__ = kill, execv, popen_init


def save():
    if measurement := coverage.Coverage.current():
        measurement.save()


def status_of(pid):
    return dict(re.findall(r"(\w+):\t(\w+)", Path(f"/proc/{pid}/status").read_text()))


def has_exited(pid):
    """Reads /proc, because some builds of Python lack os.pidfd_open()."""
    try:
        return status_of(pid)["State"] == "Z"
    except OSError:
        return True


def can_save(pid):
    """Returns whether a process has loaded this plugin and is not paused. Raises OSError if it has exited."""
    status = status_of(pid)
    has_handler = int(status["SigCgt"], 16) >> (SAVE_AND_DIE - 1) & 1
    return has_handler and status["State"] != "T" and os.path.samefile(f"/proc/{pid}/exe", sys.executable)


def kill(pid, number):
    if pid == os.getpid():
        save()
    elif number == signal.SIGKILL:
        with contextlib.suppress(OSError):
            if can_save(pid):
                _kill(pid, SAVE_AND_DIE)
                for _ in range(round(SAVE_TIMEOUT_S / POLL_S)):
                    if has_exited(pid):
                        return
                    time.sleep(POLL_S)
    _kill(pid, number)


def with_site(command):
    """Removes -S from a Python command, because the site module is what starts the measurement."""
    if isinstance(command, list) and command[:3] == [sys.executable, "-I", "-S"]:
        return command[:2] + command[3:]
    return command


def execv(path, command):
    save()
    _execv(path, with_site(command))


def popen_init(self, args, *positional, **options):
    _popen_init(self, with_site(args), *positional, **options)
