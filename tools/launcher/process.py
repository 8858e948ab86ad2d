"""Runs processes whose output goes to log files.

Process is the synchronous interface, and Program the asyncio interface to a Process. Unlike a pipe, a file never blocks
its writer, survives restarts, and does not wake a benchmark while it measures.
"""

import asyncio
import contextlib
import os
import re
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tools.launcher.programs import clean_environment
from tools.launcher.waiting import TIMEOUT_S, wait_for

POLL_INTERVAL_S = 0.005


class ProgramFailed(Exception):
    """A program exited or timed out before it wrote an expected line."""


@dataclass(eq=False)
class Process:
    """A process that can be stopped and started again.

    Attributes:
        endpoint: The HOST:PORT on which it listens, if any.
        log_path: The file to which every start appends its stdout and stderr.
        options: Additional arguments for subprocess.Popen. The default `env` is clean_environment().
    """

    name: str
    endpoint: str
    command: Sequence[str]
    log_path: Path
    process: subprocess.Popen[bytes] | None = None
    options: Mapping[str, Any] = field(default_factory=dict)
    _lines: list[str] = field(default_factory=list, init=False, repr=False)
    _read_offset: int = field(default=0, init=False, repr=False)

    @property
    def pid(self) -> int:
        return self._started().pid

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def start(self, *arguments: str) -> None:
        """Starts the process. `arguments` are appended to the command for this start only."""
        assert not self.is_running, f"{self.name} is already running"
        with self.log_path.open("ab") as log:
            self._lines, self._read_offset = [], log.tell()
        self.process = self.spawn([*self.command, *arguments])

    def spawn(self, command: list[str]) -> subprocess.Popen[bytes]:
        """Creates the process of one start. The tests replace this method to fork members from a server."""
        options: dict[str, Any] = {"env": clean_environment(), **self.options}
        with self.log_path.open("ab") as log:
            return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, **options)

    def signal(self, number: int) -> None:
        """Sends a signal, unless the process has exited."""
        self._started().send_signal(number)

    def wait_exit(self, timeout_s: float = TIMEOUT_S) -> int:
        """Returns the exit status, which is negative if a signal ended the process."""
        return self._started().wait(timeout_s)

    def stop(self) -> int:
        """Sends SIGTERM, and returns the exit status."""
        self.signal(signal.SIGTERM)
        return self.wait_exit()

    def kill(self) -> None:
        """Sends SIGKILL, and waits for the exit."""
        self.signal(signal.SIGKILL)
        self.wait_exit()

    def pause(self) -> None:
        """Sends SIGSTOP, and waits until the process has stopped."""
        self.signal(signal.SIGSTOP)
        wait_for(lambda: thread_states(self.pid) == {"T"}, f"{self.name} to stop")

    def resume(self) -> None:
        self.signal(signal.SIGCONT)

    def revive(self) -> None:
        """Resumes the process if it is paused, and starts it if it is not running."""
        if self.is_running:
            self.resume()
        else:
            self.start()

    def close(self) -> None:
        """Kills the process if it is running."""
        if self.is_running:
            self.kill()

    @property
    def lines(self) -> list[str]:
        """The output since the last start. An unterminated last line is included once the process has exited."""
        has_exited = not self.is_running
        data = b""
        # The lines that were read remain available after a temporary log is removed.
        with contextlib.suppress(FileNotFoundError), self.log_path.open("rb") as log:
            log.seek(self._read_offset)
            data = log.read()
        if not has_exited:
            data = data[: data.rfind(b"\n") + 1]
        if data:
            self._read_offset += len(data)
            self._lines += data.decode(errors="replace").removesuffix("\n").split("\n")
        return self._lines

    def log_tail(self, length: int = 4000) -> str:
        """Returns the last `length` characters of the log, which covers all starts."""
        return self.log_path.read_text(errors="replace")[-length:] if self.log_path.exists() else ""

    def wait_output(self, text: str, timeout_s: float = TIMEOUT_S) -> None:
        """Waits until a line since the last start contains the text. Raises ProgramFailed."""
        for match in self.search_output(re.escape(text), timeout_s):
            if not match:
                time.sleep(POLL_INTERVAL_S)

    def search_output(self, pattern: str, timeout_s: float, start: int = 0) -> Iterator[re.Match[str] | None]:
        """Searches the lines from number `start` on. Yields None whenever the caller should wait, and finally the first
        match. Raises ProgramFailed if the process exits or the timeout expires first."""
        deadline = time.monotonic() + timeout_s
        while True:
            has_exited, is_late = not self.is_running, time.monotonic() > deadline
            for line in self.lines[start:]:
                start += 1
                if match := re.search(pattern, line):
                    yield match
                    return
            if has_exited or is_late:
                reason = "exited" if has_exited else f"ran for {timeout_s:g} s"
                raise ProgramFailed(f"{self.name} {reason} without writing {pattern!r}:\n{self.log_tail()}")
            yield None

    def _started(self) -> subprocess.Popen[bytes]:
        assert self.process is not None, f"{self.name} has not been started"
        return self.process


def thread_states(pid: int) -> set[str]:
    """Returns the states of a process's threads, as the letters of proc(5)."""
    states = set()
    for path in Path(f"/proc/{pid}/task").glob("*/stat"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # The thread has exited.
            states.add(path.read_text().rpartition(") ")[2][0])
    return states


class Program:
    """The asyncio interface to a started Process."""

    def __init__(self, process: Process) -> None:
        self.name = process.name
        self._process = process
        self._lines_returned = 0

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def status(self) -> int | None:
        """The exit status, or None while the program runs. It is negative if a signal ended the program."""
        return None if self._process.is_running else self._process.wait_exit()

    @property
    def lines(self) -> list[str]:
        """The output so far, stdout and stderr together."""
        return self._process.lines

    def new_lines(self) -> list[str]:
        """Returns the lines that neither this method nor lines_with() has returned yet."""
        lines = self.lines[self._lines_returned :]
        self._lines_returned += len(lines)
        return lines

    async def lines_with(self, pattern: str) -> list[str]:
        """Waits until a new line matches the pattern, and returns new_lines(). Raises ProgramFailed."""
        await self.wait_line(pattern, start=self._lines_returned)
        return self.new_lines()

    async def wait_line(self, pattern: str, timeout_s: float = TIMEOUT_S, start: int = 0) -> re.Match[str]:
        """Returns the first match in the lines from number `start` on. Raises ProgramFailed."""
        search = self._process.search_output(pattern, timeout_s, start)
        while not (match := next(search)):  # noqa: ASYNC110 - a file signals no event
            await asyncio.sleep(POLL_INTERVAL_S)
        return match

    def tail(self, count: int = 15) -> str:
        """Returns the last lines of the output, indented for an error message."""
        return "\n".join(f"    {line}" for line in self.lines[-count:])

    def signal(self, number: int) -> None:
        self._process.signal(number)

    async def wait_exit(self) -> int:
        """Returns the exit status."""
        while (status := self.status) is None:  # noqa: ASYNC110 - asyncio would also wait for the grandchildren
            await asyncio.sleep(POLL_INTERVAL_S)
        return status

    async def kill(self) -> None:
        """Sends SIGKILL, and waits for the exit."""
        self.signal(signal.SIGKILL)
        await self.wait_exit()

    async def stop(self, timeout_s: float = 5.0) -> int:
        """Sends SIGTERM, and SIGKILL after the timeout. Returns the exit status."""
        self.signal(signal.SIGTERM)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self.wait_exit()
        self.signal(signal.SIGKILL)
        return await self.wait_exit()


class Programs:
    """An asynchronous context manager that stops its programs in the reverse order of their starts.

    The programs inherit the environment. Each has its own session, so that Ctrl-C reaches only this process.
    """

    def __init__(self, log_directory: Path | None = None) -> None:
        """The programs' logs are kept only if `log_directory` is given."""
        self._programs: list[Program] = []
        self._logs = tempfile.TemporaryDirectory(prefix="kvstore-logs-")
        self._log_directory = log_directory or Path(self._logs.name)

    async def __aenter__(self) -> Programs:
        return self

    async def __aexit__(self, *exception: object) -> None:
        with self._logs:
            for program in reversed(self._programs):
                await program.stop()
                program.new_lines()  # reads the rest before the log is removed

    def named(self, name: str) -> list[Program]:
        """Returns the programs that were started with this name."""
        return [program for program in self._programs if program.name == name]

    async def start(
        self, name: str, command: Sequence[str], environment: Mapping[str, str] | None = None
    ) -> Program:
        """Starts a command. `environment` has additional variables."""
        log_path = self._log_directory / f"{len(self._programs)}-{re.sub('[^a-z0-9]', '-', name)[:30]}.log"
        return self.start_process(Process(name, "", command, log_path), environment)

    def start_process(self, process: Process, environment: Mapping[str, str] | None = None) -> Program:
        """Starts a prepared process, such as a member. It may be restarted until this context ends."""
        process.options = {"start_new_session": True, "env": {**os.environ, **(environment or {})}}
        process.start()
        self._programs.append(Program(process))
        return self._programs[-1]
