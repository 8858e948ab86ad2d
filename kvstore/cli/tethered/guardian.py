"""The script that runs between kvctl and a command, and stops the command and its descendants if kvctl dies.

    guardian.py DESCRIPTOR GRACE_SECONDS own-session|same-session COMMAND...

DESCRIPTOR is a socket to kvctl. Each byte from kvctl is STOP, PROCEED, LEAVE, or a signal number for the command,
plus TO_ALL if its descendants get the signal too. When the command has exited, the script sends the exit status, or the
reason why the command did not start. It then runs until no descendant is left, so that kvctl can wait for them all.

After a signal, the descendants that outlive the command get SIGTERM once, and as much time as they need. A command that
exits undisturbed may leave background processes behind, as an init script does. kvctl allows that with LEAVE, because
only kvctl knows of a signal that went to the whole process group.

Once kvctl has sent PROCEED, it must repeat that byte within GRACE_SECONDS. Otherwise kvctl is probably suspended, and
the command is suspended too until the next PROCEED.
"""

import contextlib
import math
import os
import select
import signal
import subprocess
import sys
import time
lazy import ctypes

STOP, LEAVE, PROCEED, TO_ALL = 0, 126, 127, 128
KILL_AFTER_S = 5.0
"""The seconds between SIGTERM and SIGKILL after STOP, or after the command has crashed."""
_POLL_S = 0.02
_PR_SET_PDEATHSIG, _PR_SET_CHILD_SUBREAPER = 1, 36


def _prctl(option: int, value: int) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(option, ctypes.c_ulong(value))


def _parents() -> dict[int, int]:
    """Returns the parent of every live process."""
    rows = []
    if sys.platform == "linux":
        for name in filter(str.isdigit, os.listdir("/proc")):
            with contextlib.suppress(OSError), open(f"/proc/{name}/stat", errors="replace") as file:
                rows.append([name, *file.read().rpartition(")")[2].split()[:2]])
    else:
        with subprocess.Popen(["ps", "-Ao", "pid,state,ppid"], stdout=subprocess.PIPE, text=True) as ps:
            rows = [
                row for row in map(str.split, ps.communicate()[0].splitlines()[1:]) if int(row[0]) != ps.pid
            ]
    return {int(row[0]): int(row[2]) for row in rows if len(row) == 3 and row[1][0] != "Z"}


def _signal_descendants(number: int) -> None:
    parents, family = _parents(), [os.getpid()]
    for member in family:
        family.extend(pid for pid, parent in parents.items() if parent == member)
    for pid in family[1:]:
        with contextlib.suppress(OSError):
            os.kill(pid, number)


def _report(kvctl: int, result: object) -> None:
    with contextlib.suppress(OSError):  # kvctl may have died.
        os.write(kvctl, os.fsencode(str(result)))


class _Family:
    """The command and its descendants."""

    def __init__(self, process: subprocess.Popen[bytes], kvctl: int, grace_s: float) -> None:
        self._process = process
        self._kvctl = kvctl
        self._grace_s = grace_s
        self._was_signaled = False
        self._was_terminated = False  # whether all descendants have received SIGTERM
        self._is_suspended = False
        self._suspend_at = self._kill_at = math.inf

    def supervise(self, signals: int) -> None:
        """Serves kvctl until all processes have ended, or may be left behind. SIGCHLD makes `signals` readable."""
        sources = [signals, self._kvctl]
        while self._reap():
            readable = select.select(sources, [], [], self._timeout_s())[0]
            if signals in readable:
                os.read(signals, 4096)
            if self._kvctl in readable:
                request = self._receive()
                if request is None:
                    sources.remove(self._kvctl)
                    self._stop(self._grace_s)
                elif request != LEAVE:
                    self._serve(request)
                elif not self._was_signaled and self._process.returncode >= 0:
                    return
                elif not self._was_signaled:  # A shell that is killed leaves its current command running.
                    self._stop(KILL_AFTER_S)
                elif not self._was_terminated:  # A second SIGTERM would interrupt a graceful shutdown.
                    _signal_descendants(signal.SIGTERM)
                    _signal_descendants(signal.SIGCONT)
            elif time.monotonic() >= self._suspend_at:
                self._is_suspended, self._suspend_at = True, math.inf
                _signal_descendants(signal.SIGSTOP)
            if time.monotonic() >= self._kill_at:
                _signal_descendants(signal.SIGKILL)

    def _reap(self) -> bool:
        """Collects the processes that have exited, and returns whether any is left."""
        try:
            while (child := os.waitpid(-1, os.WNOHANG))[0]:
                if child[0] == self._process.pid and self._process.returncode is None:
                    self._process.returncode = os.waitstatus_to_exitcode(child[1])
                    _report(self._kvctl, self._process.returncode)
        except ChildProcessError:
            return False
        return True

    def _timeout_s(self) -> float | None:
        due_at = min(self._suspend_at, self._kill_at)
        return None if due_at == math.inf else max(due_at - time.monotonic(), _POLL_S)

    def _receive(self) -> int | None:
        """Returns the next request, or None if kvctl has died."""
        try:
            return next(iter(os.read(self._kvctl, 1)), None)
        except ConnectionError:
            return None

    def _serve(self, request: int) -> None:
        if request == STOP:
            self._stop(KILL_AFTER_S)
        elif request == PROCEED:
            if self._is_suspended:
                _signal_descendants(signal.SIGCONT)
            self._is_suspended, self._suspend_at = False, time.monotonic() + self._grace_s
        elif request == TO_ALL + signal.SIGKILL:
            self._was_signaled, self._kill_at = True, 0.0
        else:
            self._was_signaled = True
            number = request & ~TO_ALL
            if request & TO_ALL or self._process.returncode is not None:
                self._was_terminated |= number == signal.SIGTERM
                _signal_descendants(number)
            else:
                with contextlib.suppress(PermissionError):
                    os.kill(self._process.pid, number)

    def _stop(self, grace_s: float) -> None:
        """Sends SIGTERM to all processes, and schedules SIGKILL."""
        self._was_signaled = self._was_terminated = True
        self._kill_at = min(self._kill_at, time.monotonic() + grace_s)
        self._is_suspended, self._suspend_at = False, math.inf
        _signal_descendants(signal.SIGTERM)
        _signal_descendants(signal.SIGCONT)


def _guard(kvctl: int, grace_s: float, has_own_session: bool, command: list[str]) -> None:
    os.set_inheritable(kvctl, False)
    signals, wakeup = os.pipe()
    os.set_blocking(wakeup, False)
    signal.set_wakeup_fd(wakeup)
    for number in (signal.SIGCHLD, signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if number == signal.SIGCHLD or signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])  # The command must not inherit kvctl's mask.
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)  # Orphans remain descendants.
    try:
        process = subprocess.Popen(
            command,
            close_fds=False,
            start_new_session=has_own_session,
            preexec_fn=lambda: _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL),
        )
    except OSError as error:
        _report(kvctl, f"{command[0]}: {error.strerror}")
        return
    # This process must survive a signal for kvctl's whole group. In another group of the same session, it would count
    # as a job-control shell, and the command's exit could make the kernel hang up kvctl's group; see _exit(2).
    os.setsid()
    _Family(process, kvctl, grace_s).supervise(signals)


if __name__ == "__main__":
    _guard(int(sys.argv[1]), float(sys.argv[2]), sys.argv[3] == "own-session", sys.argv[4:])
