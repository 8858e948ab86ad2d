"""Decides whether a signal to `kvctl announce` requests a shutdown or is only forwarded to the command.

SIGTERM and SIGINT always request a shutdown. Other signals depend on the command. SIGQUIT stops nginx and php-fpm,
but makes Java print its threads. SIGWINCH stops Apache, but terminals send it when their window changes size.
"""

import asyncio
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from signal import Signals

from kvstore.services.readiness.process import Child, describe_status

HANDLED = (
    *(signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGWINCH),
    *(signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2),
)
BACKGROUND_S = 5.0  # a command that exits successfully within this time has probably daemonized
CLEAN_STATUSES = (0, 128 + signal.SIGINT, 128 + signal.SIGTERM)
"""The exit statuses that are no crash. A terminal or a service manager can signal the command directly."""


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

    def __init__(
        self, stop_signal: Signals | None, *, has_terminal: bool, hurry: asyncio.Future[int] | None = None
    ) -> None:
        """`hurry` is that of the Shutdown that handles the signals for several commands."""
        # The first reason to shut down, which is logged.
        self.reason: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        # Called synchronously, before the tasks that await the reason resume.
        self.on_reason: Callable[[], None] = lambda: None
        self.signal: Signals | None = None  # the last stop signal received
        self.stop_signal = stop_signal
        self.has_terminal = has_terminal
        # A second stop signal for which there is no single command. It ends the drain time of all commands.
        self.hurry = hurry or asyncio.get_running_loop().create_future()
        self.has_command_finished = False  # whether the command exited with status 0 before any other reason
        self.has_command_crashed = False  # whether it failed before any other reason
        self._child: Child | None = None

    def watch(self, child: Child, not_found_hint: str = "") -> None:
        """Shuts down when the command exits, and forwards signals to it. `not_found_hint` explains the status 127, with
        which a script reports a missing program."""
        self._child = child
        loop = asyncio.get_running_loop()
        started_at = loop.time()

        def exited(done: asyncio.Future[int]) -> None:
            self.has_command_finished = done.result() == 0 and not self.reason.done()
            self.has_command_crashed = done.result() not in CLEAN_STATUSES and not self.reason.done()
            may_be_daemon = done.result() == 0 and loop.time() - started_at < BACKGROUND_S
            hint = " (if it runs on in the background, start it in the foreground)" if may_be_daemon else ""
            how = (
                f"was killed by {child.killed_by}"
                if child.killed_by
                else f"exited with {describe_status(done.result())}"
            )
            self.end(f"the command {how}{not_found_hint if done.result() == 127 else hint}")

        child.exited.add_done_callback(exited)

    @property
    def is_certain_crash(self) -> bool:
        """Whether the command has crashed, and no user can have stopped it. Many programs exit with status 1 on a stop
        signal, which may reach them before it reaches this process, or through their terminal."""
        has_had_terminal = self._child is not None and self._child.has_had_terminal
        return self.has_command_crashed and self.signal is None and not has_had_terminal

    def reset(self) -> None:
        """Clears the reason, because the command has survived the stop signal or is started again."""
        self.reason = asyncio.get_running_loop().create_future()
        self.signal, self.has_command_finished, self.has_command_crashed = None, False, False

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
        if means_stop(number, self.stop_signal, has_command=has_command, has_terminal=self.has_terminal):
            # A second stop signal is forwarded immediately, without waiting for the drain time to end.
            if self.reason.done():
                self._send_stop_signal(number)
            self.signal = number
            self.end(f"{number.name} received")
        elif self._child is not None:
            self._child.signal(number)

    def stop_command(self) -> None:
        """Sends the configured stop signal to the command, or else the one that this process has received."""
        self._send_stop_signal(self.stop_signal or self.signal or signal.SIGTERM)

    def _send_stop_signal(self, number: Signals) -> None:
        # A terminal sends Ctrl-C to the whole group. Shells rely on that, and only wait for their children.
        is_ctrl_c = number == signal.SIGINT and self.has_terminal and self.stop_signal is None
        if self._child is None:
            if not self.hurry.done():
                self.hurry.set_result(number)
        elif is_ctrl_c or self._child.exited.done():
            self._child.group.stop_all(number)
        else:
            self._child.group.stop_leader(number)

    def end(self, reason: str) -> None:
        """Requests a shutdown for this reason, unless one has already been requested."""
        if not self.reason.done():
            self.reason.set_result(reason)
            self.on_reason()
