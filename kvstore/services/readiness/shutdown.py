"""Decides whether a signal to `kvctl announce` requests a shutdown or is only forwarded to the command.

SIGTERM and SIGINT always request a shutdown. Other signals depend on the command. SIGQUIT stops nginx and php-fpm,
but makes Java print its threads. SIGWINCH stops Apache, but terminals send it when their window changes size.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from signal import Signals

from kvstore.services.readiness.process import Child

HANDLED = (
    *(signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGWINCH),
    *(signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2),
)
BACKGROUND_S = 5.0  # a command that exits successfully within this time has probably daemonized


def means_stop(
    number: Signals, stop_signal: Signals | None, *, has_command: bool, has_terminal: bool
) -> bool:
    """Returns whether the signal requests a shutdown. `stop_signal` is the value of --stop-signal, if given."""
    if number in (signal.SIGTERM, signal.SIGINT, stop_signal):
        return True
    if number == signal.SIGHUP:  # means a closed terminal, but many commands treat it as "reload"
        return not has_command
    if stop_signal is not None and has_command:
        return False
    return number == signal.SIGQUIT or (number == signal.SIGWINCH and not has_terminal)


class Shutdown:
    """Waits for a reason to shut down: a stop signal or the exit of the command."""

    def __init__(self, stop_signal: Signals | None, *, has_terminal: bool) -> None:
        # The first reason to shut down, which is logged.
        self.reason: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        # Called synchronously, before the tasks that await the reason resume.
        self.on_reason: Callable[[], None] = lambda: None
        self.signal: Signals | None = None  # the last stop signal received
        self._stop_signal = stop_signal
        self.has_terminal = has_terminal
        self._child: Child | None = None

    def watch(self, child: Child) -> None:
        """Shuts down when the command exits, and forwards signals to it."""
        self._child = child
        loop = asyncio.get_running_loop()
        started_at = loop.time()

        def exited(done: asyncio.Future[int]) -> None:
            may_be_daemon = done.result() == 0 and loop.time() - started_at < BACKGROUND_S
            hint = " (if it runs on in the background, start it in the foreground)" if may_be_daemon else ""
            self.end(f"the command exited with status {done.result()}{hint}")

        child.exited.add_done_callback(exited)

    def reset(self) -> None:
        """Clears the reason, because the command has survived the stop signal."""
        self.reason = asyncio.get_running_loop().create_future()
        self.signal = None

    @contextmanager
    def signals(self) -> Iterator[None]:
        """Handles signals while the block runs."""
        loop = asyncio.get_running_loop()
        handled = list(HANDLED)
        if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
            handled.remove(signal.SIGHUP)  # nohup(1) started this process, and the command ignores SIGHUP too
        for number in handled:
            loop.add_signal_handler(number, self._on_signal, number)
        try:
            yield
        finally:
            for number in handled:
                loop.remove_signal_handler(number)

    def _on_signal(self, number: Signals) -> None:
        has_command = self._child is not None
        if means_stop(number, self._stop_signal, has_command=has_command, has_terminal=self.has_terminal):
            # A second stop signal is forwarded immediately, without waiting for the drain time to end.
            if self.reason.done():
                self._forward(number)
            self.signal = number
            self.end(f"{number.name} received")
        else:
            self._forward(number)

    def _forward(self, number: Signals) -> None:
        if self._child is not None:
            self._child.signal(number)

    def end(self, reason: str) -> None:
        """Requests a shutdown for this reason, unless one has already been requested."""
        if not self.reason.done():
            self.reason.set_result(reason)
            self.on_reason()
