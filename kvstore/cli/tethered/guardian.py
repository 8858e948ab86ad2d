"""The script that runs between kvctl and a command, and stops the command and its descendants if kvctl dies.

    guardian.py DESCRIPTOR GRACE_SECONDS own-session|same-session COMMAND...

DESCRIPTOR is a socket to kvctl. Each byte from kvctl is STOP, or the number of a signal for the command, plus TO_ALL if
its descendants get the signal too. The script finally sends the exit status, or the reason why the command did not
start. A command that exits undisturbed may leave background processes behind, as an init script does.

Once kvctl has sent PROCEED, it must repeat that byte within GRACE_SECONDS. Otherwise kvctl is probably suspended, and
the command is suspended too until the next PROCEED.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import subprocess
import sys
import time

STOP, PROCEED, TO_ALL = 0, 127, 128
KILL_AFTER_S = 5.0
"""The seconds between SIGTERM and SIGKILL while kvctl is alive."""
_PR_SET_PDEATHSIG, _PR_SET_CHILD_SUBREAPER = 1, 36


def _prctl(option: int, value: int) -> None:
    if sys.platform == "linux":
        import ctypes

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


def _signal_descendants(number: int) -> bool:
    """Sends a signal to all descendants, and returns whether any has received it."""
    parents, family, is_received = _parents(), [os.getpid()], False
    for member in family:
        family.extend(pid for pid, parent in parents.items() if parent == member)
    for pid in family[1:]:
        with contextlib.suppress(OSError):
            os.kill(pid, number)
            is_received = True
    return is_received


def _stop_descendants(grace_s: float) -> None:
    kill_at = time.monotonic() + grace_s
    _signal_descendants(signal.SIGTERM)
    _signal_descendants(signal.SIGCONT)
    while _signal_descendants(signal.SIGKILL if time.monotonic() >= kill_at else 0):
        time.sleep(0.02)


def _guard(kvctl: int, grace_s: float, has_own_session: bool, command: list[str]) -> str:
    os.set_inheritable(kvctl, False)
    signals, wakeup = os.pipe()
    os.set_blocking(wakeup, False)
    signal.set_wakeup_fd(wakeup)
    for number in (signal.SIGCHLD, signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if number == signal.SIGCHLD or signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, lambda *_: None)
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)  # Orphans remain descendants.
    try:
        process = subprocess.Popen(
            command,
            close_fds=False,
            start_new_session=has_own_session,
            preexec_fn=lambda: _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL),
        )
    except OSError as error:
        return f"{command[0]}: {error.strerror}"
    os.setpgid(0, 0)  # This process must survive a signal for kvctl's whole group.
    was_signaled = is_suspended = False
    silence_s: float | None = None
    while process.returncode is None:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == process.pid:
            process.returncode = os.waitstatus_to_exitcode(status)
        elif pid:
            continue
        elif not (readable := select.select([kvctl, signals], [], [], silence_s)[0]):
            is_suspended = _signal_descendants(signal.SIGSTOP)
        elif kvctl not in readable:
            os.read(signals, 4096)
        elif not (request := os.read(kvctl, 1)) or request[0] == STOP:
            _stop_descendants(KILL_AFTER_S if request else grace_s)
            process.wait()
        elif request[0] == PROCEED:
            if is_suspended:
                _signal_descendants(signal.SIGCONT)
            is_suspended, silence_s = False, grace_s
        elif request[0] & TO_ALL:
            was_signaled = _signal_descendants(request[0] - TO_ALL)
        else:
            was_signaled = True
            with contextlib.suppress(PermissionError):
                os.kill(process.pid, request[0])
    if was_signaled or process.returncode < 0:  # A shell that is killed leaves its current command running.
        _stop_descendants(KILL_AFTER_S)
    return str(process.returncode)


if __name__ == "__main__":
    result = _guard(int(sys.argv[1]), float(sys.argv[2]), sys.argv[3] == "own-session", sys.argv[4:])
    with contextlib.suppress(OSError):  # kvctl may have died.
        os.write(int(sys.argv[1]), os.fsencode(result))
