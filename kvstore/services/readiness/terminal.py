"""Job control: brings the command to the foreground when it uses the terminal, as a shell does.

The command runs in its own process group in the background, so that Ctrl-C reaches only this process, which withdraws
the instance before it stops the command. The kernel stops a background process that reads from the terminal (SIGTTIN)
or changes its settings (SIGTTOU). Then the command is brought to the foreground, and Ctrl-C reaches it directly.
"""

import asyncio
import logging
import os
import signal

from kvstore.services.readiness.process import Child

RETRY_S = 0.2

log = logging.getLogger(__name__)


class Terminal:
    """The controlling terminal of this process."""

    def __init__(self) -> None:
        try:
            self._descriptor = os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY | os.O_CLOEXEC)
        except OSError:
            self._descriptor = -1
        self.exists = self._descriptor >= 0
        self._has_warned = False

    def serve(self, child: Child) -> None:
        """Watches the child, and brings it to the foreground when it uses the terminal."""
        if self.exists:
            child.on_stopped = lambda number: self._stopped(child, number)
            child.exited.add_done_callback(lambda _: self._take_back(child))

    def close(self) -> None:
        if self.exists:
            os.close(self._descriptor)

    def _stopped(self, child: Child, number: int) -> None:
        """Called when a signal has stopped the child."""
        if number in (signal.SIGTTIN, signal.SIGTTOU):
            self._give_to(child)
        elif number == signal.SIGTSTP and self._foreground_group() == child.pid:
            # Ctrl-Z: the shell expects this process to stop as well. The timer fires after the shell resumes this
            # process (fg, bg).
            self._take_back(child)
            asyncio.get_running_loop().call_later(RETRY_S, self._resume, child)
            os.killpg(0, signal.SIGTSTP)

    def _give_to(self, child: Child) -> None:
        """Brings the child to the foreground. If this process is in the background, retries until this process is in
        the foreground.
        """
        if self._foreground_group() == os.getpgrp():
            self._resume(child)
        elif not child.exited.done():
            if not self._has_warned:
                self._has_warned = True
                log.warning(
                    "the command waits for the terminal: bring it to the foreground, or add </dev/null"
                )
            asyncio.get_running_loop().call_later(RETRY_S, self._give_to, child)

    def _resume(self, child: Child) -> None:
        if not child.exited.done():
            if self._foreground_group() == os.getpgrp():
                self._set_foreground_group(child.pid)
                child.has_had_terminal = True
            child.signal_group(signal.SIGCONT)  # SIGTTIN and SIGTTOU stop the whole process group

    def _take_back(self, child: Child) -> None:
        if self._foreground_group() == child.pid:
            self._set_foreground_group(os.getpgrp())

    def _foreground_group(self) -> int:
        """Returns the terminal's foreground process group, or -1 if the terminal has been closed."""
        try:
            return os.tcgetpgrp(self._descriptor)
        except OSError:
            return -1

    def _set_foreground_group(self, group: int) -> None:
        """Blocks SIGTTOU, with which the kernel would stop a background process for this call (tcsetpgrp(3))."""
        previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
        try:
            os.tcsetpgrp(self._descriptor, group)
        except OSError as error:
            log.debug("cannot change the foreground process group: %s", error)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
