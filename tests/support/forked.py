"""Starts members from a fork server that has already imported their modules.

The imports take most of a start's CPU time, and the tests start thousands of members.
"""

import contextlib
import functools
import multiprocessing
import os
import runpy
import signal
import subprocess
import sys

from tools.launcher.process import Process
from tools.launcher.programs import BIN, KVSTORE, clean_environment

FORK_SERVER = multiprocessing.get_context("forkserver")
PRELOADED = [
    __name__,
    *(f"kvstore.member.server.{module}" for module in ("fatal", "member", "services")),
]


@functools.cache
def preload(library=None):
    """Starts the fork server, and waits for its imports. `library` becomes the LD_PRELOAD library of the members."""
    if library is not None:
        os.environ["LD_PRELOAD"] = str(library)
    main = sys.modules["__main__"]
    main.__spec__ = main.__file__ = None  # otherwise every member would import the main module
    FORK_SERVER.set_forkserver_preload(PRELOADED)
    probe = FORK_SERVER.Process(target=os.getpid)
    probe.start()
    probe.join()
    if library is not None:
        del os.environ["LD_PRELOAD"]


class Forked:
    """A child of the fork server, with the methods of subprocess.Popen that the launcher uses."""

    def __init__(self, command, log_path, environment, prepare=os.getpid):
        """Starts `command`, which has the form `python -m MODULE ARGUMENTS...`. `environment` has additional variables,
        and the child calls `prepare` before the module runs."""
        arguments = list(command), log_path, {**clean_environment(), **environment}, prepare
        self._process = FORK_SERVER.Process(target=_run, args=arguments, daemon=True)
        self._process.start()
        self.pid = self._process.pid

    @property
    def returncode(self):
        return self._process.exitcode

    def poll(self):
        return self.returncode

    def wait(self, timeout=None):
        self._process.join(timeout)
        if self._process.exitcode is None:
            raise subprocess.TimeoutExpired("kvstore", timeout or 0)
        return self._process.exitcode

    def send_signal(self, sig):
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):  # the process has just exited
                os.kill(self.pid, sig)


def start_forked(member, program, **environment):
    """Replaces member.start(), so that it runs the module `program` from the fork server. Does not start the member."""
    member.program = (sys.executable, "-m", program)

    def start(**extra_environment):
        # As in Process.start(), wait_output() must not find a line of an earlier start.
        with member.log_path.open("ab") as log:
            member._lines, member._read_offset = [], log.tell()
        member.process = Forked(member.command, member.log_path, {**environment, **extra_environment})

    member.start = start


def fork_ordinary_members():
    """Makes every Process that runs `kvstore` with no special options start from the fork server.

    A member named m3 still runs the program. So the tests cover that start too, and the members of a cluster of three
    do not all have one hash seed, which would hide a state that depends on the order of a set."""
    spawn, usual_variables = Process.spawn, _interpreter_variables()

    def fork_or_spawn(process, command):
        is_ordinary = not process.options and _interpreter_variables() == usual_variables
        if command[0] != str(BIN / "kvstore") or process.name == "m3" or not is_ordinary:
            return spawn(process, command)
        preload()
        return Forked([*KVSTORE, *command[1:]], process.log_path, {})

    Process.spawn = fork_or_spawn


def _interpreter_variables():
    """Returns the variables that take effect only when an interpreter starts."""
    return {name: value for name, value in os.environ.items() if name.startswith(("PYTHON", "LD_"))}


def _run(command, log_path, environment, prepare):
    prepare()
    os.setsid()
    with log_path.open("ab") as log:
        for descriptor in (1, 2):
            os.dup2(log.fileno(), descriptor)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if library := os.environ.get("LD_PRELOAD"):  # The member's own children need it too.
        environment = {**environment, "LD_PRELOAD": library}
    os.environ.clear()
    os.environ.update(environment)
    sys.orig_argv = command  # a member may re-execute itself
    sys.argv = command[2:]
    runpy.run_module(sys.argv[0], run_name="__main__")
