"""The process into which `kvctl up` turns: it carries out the decisions about the parts, and reports their state.

Invariant: no part outlives this process.
"""

import contextlib
import json
import os
import select
import signal
import socket
import sys
import time

if __name__ == "__main__":  # The script runs without site-packages, which saves memory.
    sys.path.append(__file__.rsplit("/", 3)[0])

from kvstore.shared.system import sd_notify
from kvstore.shared.system.memory_files import memory_file
from kvstore.up import status
from kvstore.up.decisions import HEARTBEAT_S, INTERRUPT, KILL, MEMBER, START, TERMINATE, Supervision
from kvstore.up.late_ports import LatePorts
from kvstore.up.output import LineReader, Log, without_info
from kvstore.up.plan import STOP_SIGNALS, Launch, Program
from kvstore.up.planner import Planner

_SIGNALS = {TERMINATE: signal.SIGTERM, INTERRUPT: signal.SIGINT, KILL: signal.SIGKILL}
_MESSAGE_BYTES_MAX = 1 << 17
_SO_PASSCRED = getattr(socket, "SO_PASSCRED", 0)  # only on Linux
_CREDENTIALS_BYTES = 12  # struct ucred, which begins with the process ID


class Child:
    """The current process of a part, and the pipe that all its processes write to."""

    def __init__(self, program: Program) -> None:
        self.program = program
        self.successor: Program | None = None  # replaces the program at the next start
        self.pid = 0  # 0 while the part is not running
        reader, self.output_pipe = os.pipe()
        self.output = LineReader(reader)
        self.appended = {LineReader(pipe): path for pipe, path in program.appended.items()}
        self.last_line = ""
        self.details: object = {}
        self.findings: list[str] = []  # from the agent, if it runs in this process

    def advance(self) -> None:
        """Replaces the program with its successor, if it has one."""
        if self.successor is not None:
            self.program.close()
            self.program, self.successor = self.successor, None
            self.appended = {LineReader(pipe): path for pipe, path in self.program.appended.items()}


class Supervisor:
    """Runs the parts. The constructor raises OSError if a file that they need is unusable."""

    def __init__(self, launch: Launch) -> None:
        self._log = Log()
        self._launch, self._planner = launch, Planner(launch)
        self._late_ports = LatePorts(launch)
        self._port_findings: list[str] = []
        self._snapshots: object = None  # as the agent has last reported them
        self._children: dict[str, Child] = {}
        self._decisions = Supervision((), launch.is_new, self._log.say, launch.has_stop_delay)
        self._directory, self._lock, self._summary = launch.directory, launch.lock, ""
        self._has_reported_ready = False
        self._warnings: dict[str, list[str]] = {}  # by cause
        self._warn("start", launch.warnings)
        self._now = self._next_check_at = 0.0
        self._woken_at = time.monotonic()
        self._status_socket: socket.socket | None = None
        self._notifications = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._notifications.bind("")  # The kernel chooses an abstract address.
        self._notifications.setsockopt(socket.SOL_SOCKET, _SO_PASSCRED, 1)
        self._follow_plan()

    def run(self) -> int:
        """Returns the exit status, after all parts have exited."""
        signals, wakeup = os.pipe()
        for descriptor in (signals, wakeup):
            os.set_blocking(descriptor, False)
        signal.set_wakeup_fd(wakeup)
        for number in (*STOP_SIGNALS, signal.SIGCHLD):
            signal.signal(number, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        while not self._decisions.is_finished:
            if self._now >= self._next_check_at:
                self._next_check_at = self._now + HEARTBEAT_S
                self._check_surroundings()
            self._act()
            self._report()
            self._wait(signals)
        if self._decisions.exit_status:
            self._log.pending += b"Error: kvctl up could not start; the reason is in the log above\n"
        self._log.flush(timeout_s=1.0)
        with contextlib.suppress(OSError):
            os.unlink(os.path.join(self._directory, status.SOCKET_NAME))
        return self._decisions.exit_status or 0

    def _follow_plan(self) -> None:
        """Adds, replaces and retires parts as the host's files demand. Raises OSError."""
        known, self._port_findings = self._port_findings, self._late_ports.check()
        for finding in self._port_findings:
            if finding not in known:
                self._log.say(f"warning: {finding}")
        for name, program in self._planner.changes().items():
            if program is None:
                self._decisions.retire(name)
                continue
            program.environment["NOTIFY_SOCKET"] = "@" + self._notifications.getsockname()[1:].decode()
            program.environment["WATCHDOG_USEC"] = str(int(2e6 * HEARTBEAT_S))
            if child := self._children.get(name):
                if child.successor is not None:
                    child.successor.close()
                child.successor = program
            else:
                self._children[name] = Child(program)
            self._decisions.add(name)
        self._warn("plan", self._planner.warnings)

    def _act(self) -> None:
        for action, name in self._decisions.actions(self._now):
            child = self._children[name]
            if action == START:
                self._start(child)
                continue
            os.kill(child.pid, _SIGNALS[action])
            # Connections must not wait on a port that no later process will serve. systemd has its own descriptors.
            while self._decisions.exit_status is not None and self._launch.sockets:
                for descriptor in self._launch.sockets.popitem()[1]:
                    os.close(descriptor)

    def _start(self, child: Child) -> None:
        name = child.program.name
        child.advance()
        self._warn(name, child.program.refresh_copies())
        try:
            child.pid = child.program.spawn(child.output_pipe)
            self._log.say(f"started the {name}, process {child.pid}")
        except OSError as error:
            self._log.say(f"warning: cannot start the {name}: {error.strerror}")
            self._decisions.exited(name, 127, str(error.strerror), self._now)

    def _wait(self, signals: int) -> None:
        """Waits for events, and handles them."""
        owners = {
            reader: child for child in self._children.values() for reader in (child.output, *child.appended)
        }
        sources: list[int | socket.socket | LineReader] = [signals, self._notifications, *owners]
        sources += filter(None, [self._status_socket])
        writing = [self._log.descriptor] if self._log.pending else []
        readable = select.select(sources, writing, [], self._decisions.pause_s(self._now))[0]
        # If this process was suspended, the parts probably were too, so that time does not count as their silence.
        before, self._woken_at = self._woken_at, time.monotonic()
        self._now += min(self._woken_at - before, HEARTBEAT_S)
        self._log.flush()
        for child in {child for reader, child in owners.items() if reader in readable}:
            self._forward(child)
        if self._notifications in readable:
            self._receive()
        if signals in readable:
            for received in os.read(signals, 4096):
                if received in STOP_SIGNALS:
                    self._decisions.stop(signal.Signals(received).name)
            self._reap()
        if self._status_socket is not None and self._status_socket in readable:
            status.respond(self._status_socket, self._state())

    def _forward(self, child: Child, *, is_final: bool = False) -> None:
        if text := child.program.with_real_paths(child.output.read(is_final=is_final), child.pid):
            is_quiet = self._launch.starts_quietly and child.program.name == MEMBER
            self._log.add(child.program.name, without_info(text) if is_quiet else text)
            child.last_line = text.splitlines()[-1][-500:].decode(errors="replace")
        for reader, path in child.appended.items():
            if lines := reader.read(is_final=is_final):
                try:
                    with open(path, "ab") as file:  # opened each time, because it may have been rotated
                        file.write(lines)
                    self._warn(path, [])
                except OSError as error:
                    self._warn(path, [f"cannot write {path}: {error.strerror}"])

    def _receive(self) -> None:
        """Applies one sd_notify message. Every local process can send one, so the kernel identifies the sender."""
        message, ancillary, *_ = self._notifications.recvmsg(
            _MESSAGE_BYTES_MAX, socket.CMSG_LEN(_CREDENTIALS_BYTES)
        )
        if child := self._child_with(int.from_bytes(ancillary[0][2][:4], sys.byteorder) if ancillary else 0):
            lines = child.program.with_real_paths(message, child.pid).decode(errors="replace").split("\n")
            variables = dict(line.partition("=")[::2] for line in lines)
            with contextlib.suppress(KeyError, ValueError, RecursionError, OSError):
                previous, child.details = child.details, json.loads(variables["X_DETAILS"])
                if child.program.name == MEMBER and child.details != previous:
                    os.utime(self._lock)  # An idle agent asks for the state only after this file has changed.
            with contextlib.suppress(KeyError, ValueError, TypeError, RecursionError):
                child.findings = [str(finding) for finding in json.loads(variables["X_FINDINGS"])]
            with contextlib.suppress(KeyError, ValueError, RecursionError):
                self._snapshots = json.loads(variables["X_SNAPSHOTS"])
            # A host that the agent has just changed must not be reported as ready.
            if "X_AGENT" in variables:
                self._next_check_at = self._now
            self._decisions.heard(child.program.name, variables, self._now)

    def _child_with(self, pid: int) -> Child | None:
        return next((child for child in self._children.values() if child.pid == pid != 0), None)

    def _reap(self) -> None:
        """Collects all children that have exited. As process 1 of a container, the supervisor also has orphans."""
        with contextlib.suppress(ChildProcessError):
            while (result := os.waitpid(-1, os.WNOHANG))[0]:
                if child := self._child_with(result[0]):
                    self._forward(child, is_final=True)
                    exit_status = os.waitstatus_to_exitcode(result[1])
                    self._decisions.exited(child.program.name, exit_status, child.last_line, self._now)
                    child.pid, child.last_line, child.details, child.findings = 0, "", {}, []
                    self._next_check_at = self._now  # The setup may have changed the plan.

    def _check_surroundings(self) -> None:
        """Follows the changes that cause no event."""
        for name, child in self._children.items():
            if child.pid:  # The setup may delete the files of a program that is replaced before it ever runs.
                self._warn(name, child.program.refresh_copies())
        try:
            if self._decisions.exit_status is None:
                self._follow_plan()
        except OSError as error:
            self._warn(
                "plan", [f"the parts keep their previous settings: {error.filename}: {error.strerror}"]
            )
        if self._status_socket is None or not os.path.exists(
            os.path.join(self._directory, status.SOCKET_NAME)
        ):
            try:
                self._status_socket = status.listen(self._directory)
                self._warn("status", [])
            except OSError as error:
                self._warn(
                    "status", [f"cannot create {self._directory}/{status.SOCKET_NAME}: {error.strerror}"]
                )
        if sd_notify.watchdog_s():
            self._notify("WATCHDOG=1")

    def _warn(self, cause: str, warnings: list[str]) -> None:
        """Replaces the warnings that have one cause, and logs the new ones."""
        for warning in warnings:
            if warning not in self._warnings.get(cause, ()):
                self._log.say(f"warning: {warning}")
        self._warnings[cause] = warnings

    def _state(self) -> dict[str, object]:
        parts = []
        for name, part in self._decisions.parts.items():
            child, (state, problem) = self._children[name], part.condition(self._now)
            fields = {"name": name, "pid": child.pid, "state": state, "problem": problem}
            history = {"restarts": max(part.start_count - 1, 0), "has_failed": part.has_failed}
            parts.append(fields | history | {"details": child.details})
        launch, given = self._launch, self._launch.given
        findings = [finding for child in self._children.values() for finding in child.findings]
        return {
            "status": self._decisions.status(self._now),
            "parts": parts,
            "findings": findings + self._port_findings,
            "snapshots": self._snapshots,
            "warnings": [warning for warnings in self._warnings.values() for warning in warnings],
            "flags": {
                "settings": given.settings,
                "archive": given.archive,
                "address": given.address,
                "engine": launch.current_engine,
                "variables": {name: value for name, value in os.environ.items() if name.startswith("AWS_")},
            },
        }

    def _report(self) -> None:
        """Publishes a changed summary to systemd and in the lock file."""
        if self._decisions.has_started and not self._has_reported_ready:
            self._launch.starts_quietly = False
            self._has_reported_ready = self._notify("READY=1")
        if (summary := self._decisions.summary(self._now)) == self._summary:
            return
        if summary == "stopping":
            self._notify("STOPPING=1")
        elif summary == "ready":
            self._log.say("all parts are ready")
            self._log.add("up", os.fsencode(self._launch.greeting))
            self._launch.greeting = ""
        elif self._summary == "ready":
            self._log.say(f"warning: {summary}; `kvctl status` shows the reason")
        self._summary = summary
        self._notify(f"STATUS={summary}")
        with contextlib.suppress(OSError):  # The status socket also works on a full disk.
            os.ftruncate(self._lock, os.pwrite(self._lock, f"{summary}\n".encode(), 0))

    def _notify(self, message: str) -> bool:
        try:
            sd_notify.send(message.encode())
            self._warn("systemd", [])
        except OSError as error:
            self._warn("systemd", [f"cannot notify systemd: {error.strerror}"])
        return not self._warnings["systemd"]


def execute(launch: Launch) -> None:
    """Replaces this process with a Supervisor, which needs far less memory. Raises OSError."""
    with memory_file(launch.pack()) as file:
        for descriptor in (file.fileno(), *launch.descriptors()):
            os.set_inheritable(descriptor, True)
        signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)  # until the supervisor handles them
        # The image's health check finds the directory in this command line.
        os.execv(sys.executable, [sys.executable, "-I", "-S", __file__, str(file.fileno()), launch.directory])


def _main(launch_descriptor: str, directory: str) -> int | str:
    launch = Launch(directory)
    with open(int(launch_descriptor), "rb") as file:
        launch.unpack(file.read())
    for descriptor in launch.descriptors():
        os.set_inheritable(descriptor, False)
    try:
        supervisor = Supervisor(launch)
    except OSError as error:
        return f"Error: {error.filename}: {error.strerror}"
    return supervisor.run()


if __name__ == "__main__":
    sys.exit(_main(*sys.argv[1:]))
