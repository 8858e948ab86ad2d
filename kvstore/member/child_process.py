"""Starts the helper processes of a member, and classifies their failures. docs/development/architecture.md lists
them."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from typing import IO, Final

from kvstore.member.child_exit import CORRUPT

_CRASH_SIGNALS: Final = (signal.SIGSEGV, signal.SIGBUS, signal.SIGABRT, signal.SIGFPE)
"""The signals that kill a process when LMDB reads a corrupt page."""
_STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_PACKAGE_PARENT: Final = os.path.abspath(__file__ + "/../../..")
_REASON_CHARACTERS_MAX: Final = 500


class ChildFailed(Exception):
    """A child process has exited with an error. The message is one line."""


class ChildFoundCorruption(ChildFailed):
    """A child process has found that the database is corrupt, or has crashed while reading it."""


class ChildProcess:
    """Runs the main() of a kvstore module in a new process. As an async context manager, it kills the process when the
    block ends."""

    def __init__(
        self,
        module: str,
        *arguments: str,
        stdin: int = subprocess.DEVNULL,
        pass_fds: Sequence[int] = (),
        environment: Mapping[str, str] | None = None,
        is_service: bool = False,
        is_minimal: bool = False,
    ) -> None:
        """Starts the process. Raises OSError.

        With `is_service`, the process ignores the signals that a terminal or systemd sends to all of a member's
        processes, because the process must finish its work when the member stops. Such a process exits when its stdin
        is closed, and shares the member's stderr. With `is_minimal`, the process imports only its module and has no
        output pipe."""
        paths = [*filter(None, sys.path), _PACKAGE_PARENT]
        code = f"import sys; sys.path[:] = {paths!r}; from {module} import main; main()"
        # The child inherits the mask, so the signals are blocked from its start.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS if is_service else ())
        try:
            self.popen = subprocess.Popen(
                [sys.executable, *(("-I", "-S") if is_minimal else ("-P",)), "-c", code, *arguments],
                stdin=stdin,
                stdout=None if is_minimal else subprocess.PIPE,
                stderr=None if is_service else subprocess.PIPE,
                pass_fds=pass_fds,
                env={**os.environ, **(environment or {})},
            )
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        self._transports: list[asyncio.BaseTransport] = []

    def stop(self, timeout_s: float = 0.0) -> ChildFailed | None:
        """Blocks until the process has exited, and kills it after `timeout_s`. Returns its failure, if any."""
        try:
            return _failure(self.popen.wait(timeout_s), "")
        except subprocess.TimeoutExpired:
            self.popen.kill()
            return _failure(self.popen.wait(), "")

    async def __aenter__(self) -> ChildProcess:
        try:
            self.output = await self._reader(self.popen.stdout)
            self._errors = await self._reader(self.popen.stderr)
        except BaseException:  # The task may be canceled before the block begins.
            await self.__aexit__()
            if self.popen.stderr is not None:
                self.popen.stderr.close()
            raise
        return self

    async def __aexit__(self, *exception: object) -> None:
        self.popen.kill()
        for transport in self._transports:
            transport.close()
        await asyncio.get_running_loop().run_in_executor(None, self.popen.wait)

    async def open_input(self) -> asyncio.WriteTransport:
        """Returns a transport for the process's stdin. The process must have been started with
        stdin=subprocess.PIPE."""
        transport, _ = await asyncio.get_running_loop().connect_write_pipe(asyncio.Protocol, self.popen.stdin)
        self._transports.append(transport)
        return transport

    async def finish(self) -> bytes:
        """Waits for the process to exit, and returns the rest of its output. Raises ChildFailed."""
        output, errors = await asyncio.gather(self.output.read(), self._errors.read())
        status = await asyncio.get_running_loop().run_in_executor(None, self.popen.wait)
        if failure := _failure(status, errors.decode(errors="replace").strip().rpartition("\n")[2]):
            raise failure
        return output

    async def _reader(self, pipe: IO[bytes] | None) -> asyncio.StreamReader:
        reader = asyncio.StreamReader()
        if pipe is None:
            reader.feed_eof()
        else:
            protocol = asyncio.StreamReaderProtocol(reader)
            self._transports.append(
                (await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, pipe))[0]
            )
        return reader


async def run_child(module: str, *arguments: str) -> bytes:
    """Runs a child process to completion, and returns its output. Raises ChildFailed or OSError."""
    async with ChildProcess(module, *arguments) as child:
        return await child.finish()


def _failure(status: int, reason: str) -> ChildFailed | None:
    """Returns the error for an exit status, or None for success. A negative status is the signal that killed the
    process. `reason` is the last line of its stderr, or "" if unknown."""
    reason = reason[:_REASON_CHARACTERS_MAX]
    if status == CORRUPT or -status in _CRASH_SIGNALS:
        return ChildFoundCorruption(reason or "reading the database crashes LMDB")
    if status == -signal.SIGKILL:
        return ChildFailed("the process was killed, probably because it ran out of memory")
    if reason == "MemoryError":
        return ChildFailed("the process ran out of memory")
    return ChildFailed(reason or f"the process exited with status {status}") if status else None
