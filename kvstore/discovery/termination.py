"""Delays a server's SIGTERM handler, so that callers stop sending requests before the server closes its port."""

import os
import signal
import threading
from collections.abc import Callable
from types import FrameType


class Termination:
    """Intercepts the first SIGTERM, calls `on_signal` instead of the application's handler, and sends the signal again
    when resume() is called. A second SIGTERM is not delayed."""

    def __init__(self) -> None:
        self._pid = 0  # the process in which the next signal is intercepted
        self._is_pending = False
        self.is_received = False

    def intercept(self, on_signal: Callable[[], None]) -> None:
        """Installs the handler, if this is the main thread and the application has a handler that can be delayed. An
        event loop's handler cannot be delayed, because the loop learns of the signal through a file descriptor.
        """
        previous = signal.getsignal(signal.SIGTERM)
        if (
            self._pid == os.getpid()
            or not _is_main_thread()
            or not callable(previous)
            or _is_event_loop_handler(previous)
        ):
            return

        def handle(number: int, frame: FrameType | None) -> None:
            if self._pid == os.getpid() and not self.is_received:
                self.is_received = self._is_pending = True
                on_signal()
            else:
                self._is_pending = False
                previous(number, frame)

        self._pid, self.is_received = os.getpid(), False
        self._handler, self._previous = handle, previous
        signal.signal(signal.SIGTERM, handle)

    def resume(self) -> None:
        """Delivers the intercepted signal to the application, if there is one. May be called from any thread."""
        if self._is_pending and self._pid == os.getpid():
            self._is_pending = False
            os.kill(self._pid, signal.SIGTERM)

    def restore(self) -> None:
        """Stops intercepting. Outside the main thread, the handler stays installed and passes signals on."""
        self.resume()
        if self._pid and _is_main_thread() and signal.getsignal(signal.SIGTERM) is self._handler:
            signal.signal(signal.SIGTERM, self._previous)
        self._pid = 0


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def _is_event_loop_handler(handler: object) -> bool:
    owner = type(handler.__self__) if hasattr(handler, "__self__") else handler
    return getattr(owner, "__module__", "").startswith(("asyncio", "uvloop"))
