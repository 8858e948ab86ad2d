"""One host: `kvctl up` in a network namespace, and the CPU time and memory of its processes."""

import asyncio
import contextlib
import os
import signal
import sys
import time
from pathlib import Path

from kvstore.up import layout, status
from tools.launcher.hosts import Host, address
from tools.launcher.process import Process, ProgramFailed

KVCTL = (sys.executable, "-P", "-m", "kvstore.cli")
"""With -P, the build in PYTHONPATH takes precedence over the source in the working directory."""
POLL_S = 0.25
"""The seconds between two looks at a host. More frequent ones would take CPU time from the hosts."""


class RealHost(Host):
    """A host with a proxy and without a container engine. Its log is NAME.log in `parent`."""

    def __init__(self, number, parent, *, niceness):
        super().__init__(f"host{number}", address(number + 2))
        self.path = parent / self.name
        self._niceness = str(niceness)
        flags = [f"--dir={self.path}", f"--name={self.name}", "--engine=none", "--listen=:80"]
        command = [*self.enter, "nice", "-n", self._niceness, *KVCTL, "up", *flags]
        self.process = Process(self.name, "", command, parent / f"{self.name}.log")
        self._earlier_cpu_s = 0.0

    def start(self, environment, *flags):
        self.process.options = {"env": environment, "start_new_session": True}
        self.process.start(*flags)

    def power_off(self):
        self._earlier_cpu_s = self.cpu_s()
        self.suspend()
        _send(signal.SIGKILL, list(self._pids()))  # A process that has died no longer lists its children.
        self.process.close()

    def suspend(self):
        _send(signal.SIGSTOP, self._pids())

    def resume(self):
        """Lets all processes run with the host's priority. Each has its own session, and a kernel that schedules
        sessions as groups takes the priority from the group."""
        for pid in self._pids():
            with contextlib.suppress(OSError):
                if os.getsid(pid) == pid:
                    Path(f"/proc/{pid}/autogroup").write_text(self._niceness)
        _send(signal.SIGCONT, self._pids())

    async def until(self, condition, poll_s=POLL_S):
        """Waits until condition() is true. Raises ProgramFailed if the host exits, as it does when it is rejected."""
        while not condition():
            if not self.process.is_running:
                raise ProgramFailed(f"{self.name} has exited:\n{self.process.log_tail(1000)}")
            await asyncio.sleep(poll_s)

    def has_logged(self, text):
        """Returns whether the log contains the text since the host's last start."""
        return any(text in line for line in self.process.lines)

    def is_ready(self):
        return layout.read_text(self.path, layout.LOCK) == "ready\n"

    async def part(self, name):
        """Returns the supervisor's report on a part, however long the supervisor waits for a core."""
        while True:
            with contextlib.suppress(TimeoutError):
                return status.part_of(await asyncio.to_thread(status.query, str(self.path)), name)

    def cpu_s(self):
        """Returns the CPU seconds of all processes that the host has ever run."""
        total_s = self._earlier_cpu_s
        for pid in self._pids():
            with contextlib.suppress(OSError):
                children_ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[13:15]
                total_s += sum(map(int, children_ticks)) / os.sysconf("SC_CLK_TCK")
                # This is the clock of clock_getcpuclockid(3). Ticks are too coarse for an idle process.
                total_s += time.clock_gettime(~pid << 3 | 2)
        return total_s

    def memory_mib(self):
        """Returns the proportional set size, in which all hosts share one copy of the libraries."""
        total_kib = 0
        for pid in self._pids():
            with contextlib.suppress(OSError):
                total_kib += int(Path(f"/proc/{pid}/smaps_rollup").read_text().split("Pss:")[1].split()[0])
        return total_kib / 1024

    def _pids(self):
        return _family(self.process.pid) if self.process.is_running else ()


def _send(signal_number, pids):
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal_number)


def _family(pid):
    """Yields a process and then its descendants."""
    yield pid
    with contextlib.suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            for child in Path(f"/proc/{pid}/task/{thread}/children").read_text().split():
                yield from _family(int(child))
