"""Members as processes that begin with the server's modules imported. Importing them takes most of the CPU time of a
start, and under faults members start all the time."""

import contextlib
import multiprocessing
import os
import runpy
import signal
import subprocess
import sys

from tests.support.programs import clean_environment

FORKED = multiprocessing.get_context("forkserver")
PRELOADED = [
    "kvstore.__main__",
    *(f"kvstore.member.server.{each}" for each in ("fatal", "member", "services")),
]


def preload(library=None):
    """Imports what members need. Returns when that is done. library: for members and the processes that they start, as
    LD_PRELOAD has it."""
    if library is not None:
        os.environ["LD_PRELOAD"] = str(library)
    main = sys.modules["__main__"]
    main.__spec__ = main.__file__ = None  # or every member would import the program that starts it
    FORKED.set_forkserver_preload(PRELOADED)
    first = FORKED.Process(target=os.getpid)
    first.start()
    first.join()
    os.environ.pop("LD_PRELOAD", None)


class Forked:
    """Has the methods of subprocess.Popen."""

    def __init__(self, command, log_path, environment, first=os.getpid):
        """command: python, -m, a module and its arguments. environment: further variables. first: called by the process
        before it begins."""
        self._process = FORKED.Process(target=_run, args=(list(command), log_path, environment, first))
        self._process.start()
        self.pid = self._process.pid

    def poll(self):
        return self._process.exitcode

    def wait(self, timeout=None):
        self._process.join(timeout)
        if self._process.exitcode is None:
            raise subprocess.TimeoutExpired("kvstore", timeout or 0)
        return self._process.exitcode

    def send_signal(self, sig):
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):  # it has just ended
                os.kill(self.pid, sig)


def start_forked(member, program, **environment):
    """Lets a member that is not started yet (members.py) start in this way. program: a module."""
    member.program = (sys.executable, "-m", program)

    def start(**more):
        member.process = Forked(member.command, member.log_path, {**environment, **more})

    member.start = start


def _run(command, log_path, environment, first):
    first()
    os.setsid()
    with log_path.open("ab") as log:
        for descriptor in (1, 2):
            os.dup2(log.fileno(), descriptor)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    variables = {**clean_environment(), **environment}
    os.environ.clear()
    os.environ.update(variables)
    sys.orig_argv = command  # it may start itself anew
    sys.argv = command[2:]
    runpy.run_module(sys.argv[0], run_name="__main__")
