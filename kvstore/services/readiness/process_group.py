"""Stops the processes that a command leaves in its process group, such as the server of `npm start`.

A process is signaled only after its parent has exited, and only once. A master process behind a start script can
therefore stop its workers in its own way, as it does if it is the command itself. The server is stopped first,
because it may need the other processes, such as the `tee` that receives its log.

Many programs abort their work on a second stop signal. A process is therefore signaled late if it may have received
one already: with the whole group, or from a launcher that has a handler, such as a script with a trap.
"""

import asyncio
import contextlib
import os
import re
import signal
import sys
import time
from pathlib import Path
from typing import NamedTuple

from kvstore.services.readiness.listening_sockets import listening_inodes, socket_descriptors

POLL_S = 0.1
"""The seconds between searches for processes. An orphan has this long to react to a signal from its parent."""
FILTER_S = 2.0
"""The seconds that an orphan gets to finish reading a pipe. A log filter then exits without a signal."""
_SHELL = re.compile(r".*/([a-z]*sh[-.\d]*|busybox)")
# The positions of fields in /proc/PID/stat, counted from the one after the program's name (proc_pid_stat(5)).
_STATE, _PARENT, _THREADS, _CAUGHT_SIGNALS = 0, 1, 17, 31


class _Member(NamedTuple):
    parent: int
    caught_signals: int  # a bit mask

    def catches(self, number: int) -> bool:
        return bool(self.caught_signals >> (number - 1) & 1)


def _topmost(pid: int, members: dict[int, _Member]) -> int:
    """Returns the process's oldest ancestor among the members, or the process itself."""
    while members[pid].parent in members:
        pid = members[pid].parent
    return pid


def _is_filter(pid: int) -> bool:
    """Returns whether a process reads a pipe that it has not inherited from this process."""
    try:
        source = os.readlink(f"/proc/{pid}/fd/0")
        return source.startswith("pipe:") and source != os.readlink("/proc/self/fd/0")
    except OSError:
        return False


def _is_shell(pid: int) -> bool:
    try:
        return _SHELL.fullmatch(os.readlink(f"/proc/{pid}/exe").removesuffix(" (deleted)")) is not None
    except OSError:
        return False


def _stat_fields(pid: int) -> list[bytes]:
    return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()


def supervisor_arguments(pid: int) -> list[bytes]:
    """Returns the command line of the process that has started the group of `pid`, or [] if it is unknown."""
    try:
        parent = int(_stat_fields(os.getpgid(pid))[_PARENT])
        return Path(f"/proc/{parent}/cmdline").read_bytes().split(b"\0")
    except OSError, IndexError:
        return []


class ProcessGroup:
    """The process group of a command."""

    def __init__(self, group_id: int) -> None:
        self._id = group_id
        self._is_gone = False  # Once the group has been empty, its ID may be reused.
        self._servers: dict[int, set[int]] = {}  # the inodes of the listening sockets, by process
        self._maybe_signaled: set[int] = set()
        self._maybe_signaled_workers: set[int] = set()  # on weaker evidence, which does not delay a server
        self._leader_targets: set[int] = set()  # to which the command may forward its stop signal
        self._is_leader_shell = False

    def signal(self, number: int) -> bool:
        """Sends a signal to all processes in the group. Returns whether any has received it."""
        if not self._is_gone:
            try:
                os.killpg(self._id, number)
            except ProcessLookupError:
                self._is_gone = True
            except PermissionError:
                return False
        return not self._is_gone

    def note_servers(self, port: int) -> None:
        """Records which of the group's processes listen on the port, before the command is signaled."""
        if (members := self._members()).keys() - {self._id}:
            inodes = listening_inodes(port)
            self._servers = {pid: inodes for pid in members if socket_descriptors(pid, inodes)}

    def stop_all(self, number: int) -> None:
        """Sends a stop signal to all processes in the group."""
        self._maybe_signaled |= {pid for pid, member in self._members().items() if member.catches(number)}
        self.signal(number)

    def stop_leader(self, number: int) -> None:
        """Sends a stop signal to the command, which must not have been reaped."""
        self._leader_targets |= self._forwarding_targets(self._id, number, self._members())
        self._is_leader_shell = _is_shell(self._id)
        os.kill(self._id, number)

    def leader_exited(self, code: int) -> None:
        """Records how the command has exited; `code` is negative for a signal. Go, Node.js, Java and sometimes Bash
        catch SIGTERM without a handler of the program, and then raise it again or exit with status 128 + N."""
        if 0 <= code and (self._is_leader_shell or code != 128 + signal.SIGTERM):
            self._maybe_signaled |= self._leader_targets
        elif self._is_leader_shell:  # It may have run a trap on EXIT.
            self._maybe_signaled_workers |= self._leader_targets

    def _forwarding_targets(self, launcher: int, number: int, members: dict[int, _Member]) -> set[int]:
        """Returns the processes to which `launcher` may forward a signal, and which would survive it."""
        if launcher in self._servers or launcher not in members or not members[launcher].catches(number):
            return set()
        targets = set()
        for pid, member in members.items():
            if member.parent == launcher and (member.catches(number) or member.catches(signal.SIGTERM)):
                targets.add(pid)
                if _is_shell(pid):
                    targets |= self._forwarding_targets(pid, signal.SIGTERM, members)
        return targets

    async def stop_orphans(self, stop_signal: int | None, patience_s: float = 0.0) -> None:
        """Waits until the group of the exited command is empty. Each orphan gets `stop_signal` if it has a handler for
        that signal, and SIGTERM otherwise. An orphan that may have been signaled gets it only after `patience_s`."""
        seen: set[int] = set()
        patient_until = time.monotonic() + patience_s
        filters_due_at = time.monotonic() + FILTER_S
        while members := self._members():
            servers = members.keys() & self._servers
            orphans = {_topmost(pid, members) for pid in servers or members} - seen
            if servers:
                filters_due_at = time.monotonic() + FILTER_S
            elif time.monotonic() < filters_due_at:
                orphans = {pid for pid in orphans if not _is_filter(pid)}
            if time.monotonic() < patient_until:
                orphans -= self._maybe_signaled | (set() if servers else self._maybe_signaled_workers)
            seen |= orphans
            await asyncio.sleep(POLL_S)
            for pid in orphans:
                number = stop_signal if stop_signal and members[pid].catches(stop_signal) else signal.SIGTERM
                if _is_shell(pid):
                    self._maybe_signaled_workers |= self._forwarding_targets(pid, number, members)
                with contextlib.suppress(ProcessLookupError, PermissionError):
                    if pid < 0 or (os.getpgid(pid) == self._id and not self._is_stopping(pid)):
                        os.kill(pid, number)
                        os.kill(pid, signal.SIGCONT)

    def _is_stopping(self, pid: int) -> bool:
        """Returns whether a server has closed its port. Another signal could then abort its last requests."""
        return pid in self._servers and not socket_descriptors(pid, self._servers[pid])

    def _members(self) -> dict[int, _Member]:
        """Returns the group's live processes by ID. Without /proc, the negative ID stands for the whole group."""
        if not self.signal(0):
            return {}
        if sys.platform != "linux" or not os.path.exists("/proc/self"):
            return {-self._id: _Member(parent=0, caught_signals=-1)}
        members = {}
        for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
            with contextlib.suppress(OSError):
                if os.getpgid(pid) == self._id:
                    fields = _stat_fields(pid)
                    # A zombie's sockets stay open until its other threads have exited.
                    if fields and (fields[_STATE] != b"Z" or int(fields[_THREADS]) > 1):
                        members[pid] = _Member(int(fields[_PARENT]), int(fields[_CAUGHT_SIGNALS]))
        return members
