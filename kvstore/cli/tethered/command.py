"""Starts a command below guardian.py, and forwards kvctl's signals to it."""

import asyncio
import contextlib
import os
import signal
import socket
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence

from kvstore.cli.failures import CommandFailed
from kvstore.cli.signals import until_any
from kvstore.cli.tethered import guardian

SIGNAL_DELIVERY_S = 0.001
"""The seconds for which kvctl yields to its event loop, so that the loop handles the signals that have arrived."""
INTERRUPT_POLL_S = 0.1
"""The seconds between two checks for a blocked SIGINT, which is too short a delay for a user to notice."""


async def run_tethered(
    command: Sequence[str],
    environment: Mapping[str, str],
    stop: asyncio.Event,
    kill: asyncio.Event,
    *,
    grace_s: float,
    may_proceed: Callable[[], bool] | None,
) -> int:
    """Runs a command with kvctl's terminal and open files, and returns its exit status, which is negative for a signal.

    Setting `stop` stops the command and its descendants, and setting `kill` after that kills them immediately.
    If kvctl dies, they get `grace_s` seconds to exit. Forwarded signals go to the command alone, and its descendants
    get SIGTERM once it has exited. After any signal, this function returns only when all of them have ended.
    Raises CommandFailed if the command does not start.

    With `may_proceed`, the command is suspended if that function has not returned true for `grace_s` seconds.
    """
    if os.name != "posix":
        return await _run_directly(command, environment, stop)
    loop, (own_end, other_end) = asyncio.get_running_loop(), socket.socketpair()

    def send(request: int) -> None:
        with contextlib.suppress(OSError):  # The command has just exited.
            own_end.send(bytes([request]))

    def forward(number: int, is_typed: bool | None = None) -> None:
        if is_typed is None:  # The sender is unknown, so assume that a SIGINT in the foreground is Ctrl-C.
            is_typed = number == signal.SIGINT and _foreground_group() == os.getpgrp()
        # The terminal sends Ctrl-C to the command too, so the guardian only learns of it, through the null signal.
        send(guardian.TO_ALL if is_typed else number)

    def forward_blocked_interrupt() -> None:
        if sys.platform == "linux" and (received := signal.sigtimedwait([signal.SIGINT], 0)):
            forward(signal.SIGINT, received.si_code > 0)  # Only the kernel uses positive codes.

    async def poll_interrupts() -> None:
        while has_terminal:
            await asyncio.sleep(INTERRUPT_POLL_S)
            forward_blocked_interrupt()

    async def stop_on_request() -> None:
        await stop.wait()
        send(guardian.STOP)
        await kill.wait()
        send(guardian.TO_ALL + signal.SIGKILL)

    async def keep_permitting() -> None:
        while may_proceed is not None:
            if may_proceed():
                send(guardian.PROCEED)
            await asyncio.sleep(grace_s / 4)

    # In its own session, the command does not get a signal for kvctl's group twice, but it would lose the terminal.
    has_terminal = _foreground_group() is not None
    session = "own-session" if may_proceed and not has_terminal else "same-session"
    own_end.setblocking(False)
    with own_end, _interrupts_blocked() if has_terminal else contextlib.nullcontext():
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
        result = ""
        tasks = [asyncio.create_task(work()) for work in (keep_permitting, poll_interrupts, stop_on_request)]
        try:
            with contextlib.suppress(ConnectionError):
                result = os.fsdecode(await loop.sock_recv(own_end, 1 << 16))
            # A signal for the whole group may have ended the command. Forward that signal before LEAVE.
            await asyncio.sleep(SIGNAL_DELIVERY_S)
            forward_blocked_interrupt()
            send(guardian.LEAVE)
            status = await process.wait()
        finally:
            for task in tasks:
                task.cancel()
    result = result or str(status or "the exit status of the command was lost")
    if not result.removeprefix("-").isdecimal():
        raise CommandFailed(result)
    return int(result)


@contextlib.contextmanager
def _interrupts_blocked() -> Iterator[None]:
    """Keeps SIGINT pending on Linux, where sigtimedwait() tells Ctrl-C from `kill -INT`. A signal handler cannot."""
    previous = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT] if sys.platform == "linux" else [])
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous)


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
