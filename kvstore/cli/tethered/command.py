"""Starts a command below guardian.py, and forwards kvctl's signals to it."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import sys
from collections.abc import Callable, Mapping, Sequence

from kvstore.cli.failures import CommandFailed
from kvstore.cli.signals import until_any
from kvstore.cli.tethered import guardian


async def run_tethered(
    command: Sequence[str],
    environment: Mapping[str, str],
    stop: asyncio.Event,
    *,
    grace_s: float,
    signals_all: bool,
    may_proceed: Callable[[], bool] | None,
) -> int:
    """Runs a command with kvctl's terminal and open files, and returns its exit status, which is negative for a signal.

    Setting `stop` stops the command and its descendants. If kvctl dies, they get `grace_s` seconds to exit. With
    `signals_all`, the descendants also get the forwarded signals. Raises CommandFailed if the command does not start.

    With `may_proceed`, the command is suspended if that function has not returned true for `grace_s` seconds.
    """
    if os.name != "posix":
        return await _run_directly(command, environment, stop)
    loop, (own_end, other_end) = asyncio.get_running_loop(), socket.socketpair()

    def send(request: int) -> None:
        with contextlib.suppress(OSError):  # The command has just exited.
            own_end.send(bytes([request]), socket.MSG_DONTWAIT)

    def forward(number: int) -> None:
        # A terminal sends SIGINT to the command too.
        if number != signal.SIGINT or (signals_all and _foreground_group() != os.getpgrp()):
            send(number + guardian.TO_ALL * signals_all)

    async def keep_permitting() -> None:
        while may_proceed is not None:
            if may_proceed():
                send(guardian.PROCEED)
            await asyncio.sleep(grace_s / 4)

    # In its own session, the command does not get a signal for kvctl's group twice, but it would lose the terminal.
    session = "own-session" if signals_all and _foreground_group() is None else "same-session"
    with own_end:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) is not signal.SIG_IGN:  # as under nohup
                loop.add_signal_handler(number, forward, number)
        if may_proceed is not None:
            send(guardian.PROCEED)
        with other_end:
            other_end.set_inheritable(True)
            script = [
                sys.executable,
                "-I",
                "-S",
                guardian.__file__,
                str(other_end.fileno()),
                str(grace_s),
                session,
            ]
            process = await _start([*script, *command], environment)
        permitting = asyncio.create_task(keep_permitting())
        try:
            if not await until_any(process.wait(), stop):
                send(guardian.STOP)
        finally:
            permitting.cancel()
        result = str(await process.wait() or "the exit status of the command was lost")
        with contextlib.suppress(ConnectionError):
            result = os.fsdecode(own_end.recv(1 << 16)) or result
    if not result.removeprefix("-").isdecimal():
        raise CommandFailed(result)
    return int(result)


async def _run_directly(command: Sequence[str], environment: Mapping[str, str], stop: asyncio.Event) -> int:
    process = await _start(command, environment)
    if not await until_any(process.wait(), stop):
        process.terminate()
    return await process.wait()


async def _start(command: Sequence[str], environment: Mapping[str, str]) -> asyncio.subprocess.Process:
    try:
        return await asyncio.create_subprocess_exec(*command, env=environment, close_fds=False)
    except OSError as error:
        raise CommandFailed(f"{command[0]}: {error.strerror}") from None


def _foreground_group() -> int | None:
    """Returns the process group that has the controlling terminal, or None if there is no terminal."""
    with contextlib.suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:
        return os.tcgetpgrp(terminal.fileno())
    return None
