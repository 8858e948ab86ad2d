"""A plugin that lets coverage.py measure processes that are killed, or that start without the site module.

coverage.py saves its data when a process exits, but most members in tests end with SIGKILL. Every measured process
loads this plugin.
"""

import contextlib
import os
import re
import select
import signal
import subprocess
import sys
from pathlib import Path

import coverage

SAVE_AND_DIE = signal.SIGRTMIN + 7
SAVE_TIMEOUT_S = 5.0
"""The seconds after which a process that is too busy to save its data is killed anyway."""
_kill, _execv, _popen_init = os.kill, os.execv, subprocess.Popen.__init__


def coverage_init(registry, options):
    """Installs the hooks. coverage.py calls this function before it starts to measure."""
    signal.signal(SAVE_AND_DIE, lambda *_: kill(os.getpid(), signal.SIGKILL))
    os.kill, os.execv, subprocess.Popen.__init__ = kill, execv, popen_init


def save():
    if measurement := coverage.Coverage.current():
        measurement.save()


def can_save(pid):
    """Returns whether a process has loaded this plugin and is not paused. Raises OSError if it has exited."""
    status = dict(re.findall(r"(\w+):\t(\w+)", Path(f"/proc/{pid}/status").read_text()))
    has_handler = int(status["SigCgt"], 16) >> (SAVE_AND_DIE - 1) & 1
    return has_handler and status["State"] != "T" and os.path.samefile(f"/proc/{pid}/exe", sys.executable)


def kill(pid, number):
    if pid == os.getpid():
        save()
    elif number == signal.SIGKILL:
        with contextlib.suppress(OSError), open(os.pidfd_open(pid), "rb", buffering=0) as process:
            if can_save(pid):
                _kill(pid, SAVE_AND_DIE)
                exit_poll = select.poll()
                exit_poll.register(process, select.POLLIN)
                if exit_poll.poll(SAVE_TIMEOUT_S * 1000):
                    return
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
