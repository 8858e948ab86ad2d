"""Starts the child processes (*parts*) of `kvctl up`, restarts those that exit, and stops them in order.

`kvctl up` replaces itself with this script, which stays in memory as long as the parts run. It therefore imports only
a few small modules.

Invariants: no part outlives this process, and once the proxy has started, the exit of a part affects no other part.
"""

from __future__ import annotations

import marshal
import os
import select
import signal
import socket
import sys
import time

if __name__ == "__main__":  # The script runs without site-packages.
    sys.path.append(__file__.rsplit("/", 5)[0])

from kvstore.shared.system import sd_notify

MEMBER, SETUP, ANNOUNCER, PROXY = "member", "setup", "announcer", "proxy"
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
FIRST_DELAY_S, MAX_DELAY_S = 0.1, 10.0
"""The range of the delay before a restart, which doubles with each consecutive failure."""
STABLE_S = 30.0
"""A part that has run for this many seconds is restarted after the shortest delay."""
MEMBER_WAIT_S = 5.0
"""The most seconds that the other parts wait for the member. The wait is limited so that the proxy can start without a
quorum."""
LINE_BYTES_MAX = 1 << 16
_LISTENING = (b"listening on ", b"HTTPS on ")  # The proxy prints these when all its ports are open.
_PR_SET_PDEATHSIG = 1


class Part:
    """A child process, and the state of its restarts."""

    def __init__(self, name: str, command: list[str], environment: dict[str, str]) -> None:
        self.name, self.command, self.environment = name, command, environment
        self.pid = 0  # 0 while the part is not running
        self.start_at: float | None = None  # in monotonic seconds; None if no start is scheduled
        self.started_at = 0.0
        self.delay_s = FIRST_DELAY_S
        self.is_ready = self.was_ready = self.is_stopping = False


class Supervisor:
    """Runs the parts. `status_file` is the descriptor of the lock file, which also tells the image's health check
    whether all parts are ready. `is_new` means that the member has no data yet."""

    def __init__(self, parts: list[Part], status_file: int, is_new: bool) -> None:
        self._parts = {part.name: part for part in parts}
        self._status_file, self._status = status_file, ""
        self._is_new = is_new
        self._exit_status: int | None = None  # set when stopping begins
        self._unstarted = [part for part in parts if part.name != MEMBER]  # not started yet, in order
        self._member_deadline = time.monotonic() + MEMBER_WAIT_S
        self._outputs: dict[int, tuple[Part, bytes]] = {}  # by pipe, with the incomplete last line
        self._notifications = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._notifications.bind("")  # The kernel chooses an abstract address.
        if member := self._parts.get(MEMBER):
            member.environment["NOTIFY_SOCKET"] = "@" + self._notifications.getsockname()[1:].decode()
            member.start_at = 0.0

    def run(self) -> int:
        """Returns the exit status, after all parts have exited."""
        signals, wakeup = os.pipe()
        for descriptor in (signals, wakeup):
            os.set_blocking(descriptor, False)
        signal.set_wakeup_fd(wakeup)
        for number in (*STOP_SIGNALS, signal.SIGCHLD):
            signal.signal(number, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        while self._exit_status is None or any(part.pid for part in self._parts.values()):
            timeout_s = None
            if self._exit_status is None:
                timeout_s = self._start_due()
            else:
                self._stop_next()
            self._report()
            sources = [signals, self._notifications.fileno(), *self._outputs]
            readable = select.select(sources, [], [], timeout_s)[0]
            for pipe in self._outputs.keys() & readable:
                self._forward(pipe)
            if self._notifications.fileno() in readable and b"READY=1" in self._notifications.recv(4096):
                self._set_ready(self._parts.get(MEMBER))
            if signals in readable:
                for received in os.read(signals, 4096):
                    if received in STOP_SIGNALS:
                        self._on_stop_signal(signal.Signals(received).name)
                self._reap()
        if self._exit_status:
            _write(b"Error: kvctl up could not start; the reason is in the log above\n")
        return self._exit_status

    def _start_due(self) -> float | None:
        """Starts the parts that are due. Returns the seconds until the next start may be due, or None if none is
        scheduled."""
        now, member, setup = time.monotonic(), self._parts.get(MEMBER), self._parts.get(SETUP)
        has_store = member is None or member.is_ready
        if setup is not None and setup in self._unstarted and has_store:
            self._unstarted.remove(setup)
            setup.start_at = now
        elif setup is None and (has_store or now >= self._member_deadline):
            while self._unstarted:
                self._unstarted.pop().start_at = now
        for part in self._parts.values():
            if part.start_at is not None and part.start_at <= now:
                self._start(part)
        times = [part.start_at for part in self._parts.values() if part.start_at is not None]
        if self._unstarted and setup is None:
            times.append(self._member_deadline)
        return max(min(times) - now, 0.0) if times else None

    def _start(self, part: Part) -> None:
        part.start_at, part.started_at = None, time.monotonic()
        pipe: tuple[int, ...] = ()
        try:
            pipe = os.pipe()
            part.pid = _spawn(part, pipe[1])
        except OSError as error:
            for end in pipe:
                os.close(end)
            self._restart_later(part, f"cannot be started: {error.strerror}")
            return
        os.close(pipe[1])
        os.set_blocking(pipe[0], False)
        self._outputs[pipe[0]] = part, b""
        log(f"started the {part.name}, process {part.pid}")
        if part.name == ANNOUNCER:
            self._set_ready(part)

    def _set_ready(self, part: Part | None) -> None:
        if part is None or not part.pid:
            return
        if part.name == PROXY and not part.was_ready:
            _notify("READY=1")
        part.is_ready = part.was_ready = True

    def _forward(self, pipe: int) -> bool:
        """Copies complete lines from a part's output to the log. Returns whether there may be more to read."""
        part, partial_line = self._outputs[pipe]
        try:
            data = os.read(pipe, LINE_BYTES_MAX)
        except BlockingIOError:
            return False
        *lines, partial_line = (partial_line + data).split(b"\n")
        if partial_line and (not data or len(partial_line) >= LINE_BYTES_MAX):
            lines, partial_line = [*lines, partial_line], b""
        _write(b"".join(_prefixed(part.name, line) for line in lines))
        if part.name == PROXY and not part.is_ready and any(line.startswith(_LISTENING) for line in lines):
            self._set_ready(part)
        self._outputs[pipe] = part, partial_line
        if not data:
            del self._outputs[pipe]
            os.close(pipe)
        return bool(data)

    def _reap(self) -> None:
        """Collects all children that have exited. If the supervisor is process 1 of a container, its children include
        orphaned processes."""
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return
            if not pid:
                return
            for part in [candidate for candidate in self._parts.values() if candidate.pid == pid]:
                for pipe in [pipe for pipe, (owner, _) in self._outputs.items() if owner is part]:
                    while self._forward(pipe):
                        pass
                self._on_exit(part, os.waitstatus_to_exitcode(status))

    def _on_exit(self, part: Part, status: int) -> None:
        part.pid, part.is_ready = 0, False
        reason = f"exited with status {status}" if status >= 0 else f"was killed by signal {-status}"
        # An existing member that cannot start must not stop the proxy, which serves from its saved state.
        is_needed = part.name != MEMBER or (self._is_new and not self._parts[PROXY].was_ready)
        if self._exit_status is not None:
            log(f"the {part.name} has stopped")
        elif status == 0 and part.name == SETUP:
            del self._parts[SETUP]
        elif status == 0 and part.name == MEMBER:
            log("the member has left the cluster, and is not restarted")
            del self._parts[MEMBER]
        elif status > 0 and is_needed and not part.was_ready:
            log(f"error: the {part.name} {reason} while it was starting")
            self._begin_stopping(1)
        else:
            self._restart_later(part, reason)

    def _restart_later(self, part: Part, reason: str) -> None:
        now = time.monotonic()
        if now - part.started_at >= STABLE_S:
            part.delay_s = FIRST_DELAY_S
        log(f"warning: the {part.name} {reason}; restarting it in {part.delay_s:g} s")
        part.start_at, part.delay_s = now + part.delay_s, min(2 * part.delay_s, MAX_DELAY_S)

    def _on_stop_signal(self, name: str) -> None:
        if self._exit_status is None:
            log(f"{name} received: stopping; a second signal kills all parts")
            self._begin_stopping(0)
            return
        for part in self._parts.values():
            if part.pid:
                os.kill(part.pid, signal.SIGKILL)

    def _begin_stopping(self, exit_status: int) -> None:
        self._exit_status = exit_status
        _notify("STOPPING=1")

    def _stop_next(self) -> None:
        """Stops the member last, because the other parts use it while they stop."""
        running = [part for part in self._parts.values() if part.pid]
        for part in [part for part in running if part.name != MEMBER] or running:
            if not part.is_stopping:
                part.is_stopping = True
                os.kill(part.pid, signal.SIGTERM)

    def _report(self) -> None:
        """Publishes a changed status to systemd and in the status file."""
        missing = ", ".join(name for name, part in self._parts.items() if not part.is_ready)
        status = (
            "stopping" if self._exit_status is not None else f"waiting for: {missing}" if missing else "ready"
        )
        if status == self._status:
            return
        self._status = status
        if status == "ready":
            log("all parts are ready")
        _notify(f"STATUS={status}")
        try:
            os.ftruncate(self._status_file, os.pwrite(self._status_file, f"{status}\n".encode(), 0))
        except OSError as error:
            log(f"warning: cannot write the status file: {error.strerror}")


def _spawn(part: Part, output: int) -> int:
    """Starts a part that the kernel kills when this process dies, and returns its process ID. Raises OSError."""
    parent = os.getpid()
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)  # The child must not run our handlers.
    try:
        if pid := os.fork():
            return pid
        try:
            os.setsid()  # Otherwise Ctrl-C would stop all parts concurrently.
            os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
            os.dup2(output, 1)
            os.dup2(output, 2)
            for number in STOP_SIGNALS:
                signal.signal(number, signal.SIG_DFL)
            signal.pthread_sigmask(signal.SIG_SETMASK, ())
            import ctypes  # only in the child, to keep the supervisor small

            ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
            if os.getppid() == parent:
                os.execve(part.command[0], part.command, part.environment)
        except Exception as error:
            _write(f"cannot run {part.command[0]}: {error}\n".encode())
        finally:
            os._exit(127)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def log(text: str) -> None:
    """Logs a message from `kvctl up` itself, as opposed to the output of a part."""
    seconds, microseconds = divmod(time.time_ns() // 1000, 10**6)
    moment = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(seconds))
    _write(_prefixed("up", os.fsencode(f"{moment}.{microseconds:06d}Z {text}")))


def _prefixed(name: str, line: bytes) -> bytes:
    return b"%-9s | %s\n" % (name.encode(), line)


def _write(data: bytes) -> None:
    try:
        while data:
            data = data[os.write(2, data) :]
    except OSError:
        return  # A closed or full log must not take the websites down.


def _notify(message: str) -> None:
    """Sends an sd_notify message, if systemd has started this process."""
    try:
        sd_notify.send(message.encode())
    except OSError as error:
        log(f"warning: cannot send {message} to systemd: {error.strerror}")


def main() -> int:
    """Runs the plan in the file whose descriptor is the first argument."""
    with open(int(sys.argv[1]), "rb") as file:
        parts, status_file, is_new = marshal.load(file)
    os.set_inheritable(status_file, False)
    return Supervisor([Part(*fields) for fields in parts], status_file, is_new).run()


if __name__ == "__main__":
    sys.exit(main())
