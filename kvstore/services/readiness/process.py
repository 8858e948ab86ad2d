"""Starts commands and reaps them. As process 1 of a container, it also reaps orphans.

Each command has its own process group, so that Ctrl-C in a terminal reaches only this process, which withdraws the
instance before it stops the command. Ctrl-C reaches a command directly only if the command uses the terminal (see
terminal.py).

One SIGCHLD handler reaps all children, which must therefore be started through `Children`. asyncio's own child watcher
would compete with the reaping of orphans.
"""

import asyncio
import os
import re
import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from kvstore.services.readiness.process_group import ProcessGroup

_SIGNAL_NAMES = {member.value: member.name for member in signal.Signals}


def describe_status(status: int) -> str:
    """Returns a text such as "status 139 (SIGSEGV)". Shells and container engines report signal N as 128 + N."""
    name = _SIGNAL_NAMES.get(status - 128)
    return f"status {status} ({name})" if name else f"status {status}"


def path_hint(environment: Mapping[str, str] | None) -> str:
    """Returns a text to append if a program was not found and PATH refers to itself, and otherwise ""."""
    refers_to_itself = re.search(r"\$\{?PATH\b", (environment or {}).get("PATH", ""))
    return " ($PATH in PATH is not expanded: list all directories)" if refers_to_itself else ""


class CommandNotStarted(Exception):
    """A command could not be started. As in a shell, `exit_status` is 127 if the program does not exist and 126 if it
    cannot be executed. `reason` contains no part of the command."""

    def __init__(self, program: str, reason: str, exit_status: int) -> None:
        super().__init__(f"cannot run {program!r}: {reason}")
        self.reason = reason
        self.exit_status = exit_status


class Child:
    """A command that was started."""

    def __init__(self, popen: subprocess.Popen[bytes], exited: asyncio.Future[int]) -> None:
        self._popen = popen
        self.pid = popen.pid
        self.group = ProcessGroup(popen.pid)
        self.exited = exited  # exit status, or 128 + N after signal N
        self.on_stopped: Callable[[int], None] = lambda number: None  # called with the signal that paused it
        self.has_had_terminal = False  # whether Ctrl-C may have reached it directly

    def signal(self, number: int) -> None:
        """Sends a signal to the command, but not to its children."""
        if not self.exited.done():  # not reaped yet, so the PID cannot have been reused
            os.kill(self.pid, number)

    def signal_group(self, number: int) -> None:
        """Sends a signal to the command and its children, unless the command has exited."""
        if not self.exited.done():
            self.group.signal(number)

    @property
    def killed_by(self) -> str | None:
        """The name of the signal that has killed the command, if any."""
        number = -(self._popen.returncode or 0)
        return _SIGNAL_NAMES.get(number, f"signal {number}") if number > 0 else None

    def reaped(self, wait_status: int) -> None:
        code = os.waitstatus_to_exitcode(wait_status)
        self._popen.returncode = code
        self.group.leader_exited(code)
        if not self.exited.done():
            self.exited.set_result(code if code >= 0 else 128 - code)


class Children:
    """Starts commands and reaps them. Only one instance may be active per process, because it handles SIGCHLD."""

    def __init__(self) -> None:
        self._children: dict[int, Child] = {}
        self._loop: asyncio.AbstractEventLoop | None = None

    async def __aenter__(self) -> Children:
        self._loop = asyncio.get_running_loop()
        self._loop.add_signal_handler(signal.SIGCHLD, self._reap)
        return self

    async def __aexit__(self, *_: object) -> None:
        for child in list(self._children.values()):
            child.signal_group(signal.SIGKILL)
        if self._children:
            await asyncio.wait([child.exited for child in self._children.values()], timeout=5)
        assert self._loop is not None
        self._loop.remove_signal_handler(signal.SIGCHLD)

    def start(self, command: Sequence[str], **options: Any) -> Child:
        """Starts the command, passing `options` to subprocess.Popen. Raises CommandNotStarted."""
        assert self._loop is not None, "enter the context first"
        try:
            popen = subprocess.Popen(list(command), process_group=0, **options)
        except OSError as error:
            reason = error.strerror or str(error)
            if error.filename is not None and error.filename == options.get("cwd"):
                reason = f"cannot enter the directory {error.filename}: {reason.lower()}"
            elif isinstance(error, FileNotFoundError):
                reason = f"no such program{path_hint(options.get('env'))}"
                raise CommandNotStarted(command[0], reason, 127) from None
            raise CommandNotStarted(command[0], reason, 126) from None
        child = Child(popen, self._loop.create_future())
        self._children[popen.pid] = child
        return child

    def _reap(self) -> None:
        for pid, child in list(self._children.items()):
            try:
                waited_pid, status = os.waitpid(pid, os.WNOHANG | os.WUNTRACED)
            except ChildProcessError:  # other code has reaped it, so its status is lost
                waited_pid, status = pid, 255 << 8  # the wait status for exit status 255
            if waited_pid and os.WIFSTOPPED(status):
                child.on_stopped(os.WSTOPSIG(status))
            elif waited_pid:
                del self._children[pid]
                child.reaped(status)
        if os.getpid() == 1:
            self._reap_orphans()

    def _reap_orphans(self) -> None:
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return
            if pid == 0:
                return
            if child := self._children.pop(pid, None):
                child.reaped(status)
