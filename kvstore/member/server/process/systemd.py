"""Notifies the service manager that started this member, if there is one (sd_notify(3))."""

import math
import os
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

from kvstore import log
from kvstore.shared.part_details import Details
from kvstore.shared.system import sd_notify

READY, STOPPING = b"READY=1", b"STOPPING=1"


def extend_start_timeout(seconds: float) -> None:
    """Asks the service manager to extend the start timeout to `seconds` from now."""
    notify(b"EXTEND_TIMEOUT_USEC=%d" % (seconds * 1_000_000))


class Watchdog:
    """Reports that the event loop is alive, twice per WatchdogSec= interval of the unit (sd_watchdog_enabled(3))."""

    def __init__(self, environment: Mapping[str, str] = os.environ) -> None:
        self._environment = environment
        self._interval_s = sd_notify.watchdog_s(environment) / 2 or math.inf
        self._next_report_at = -math.inf if math.isfinite(self._interval_s) else math.inf

    def tick(
        self, now: float, problem: Callable[[], str] = str, details: Callable[[], Details] | None = None
    ) -> None:
        """Sends a report if one is due. `now` is in monotonic seconds, `problem` returns the status text, and
        `details` returns the data for `kvctl up`."""
        if now >= self._next_report_at:
            self._next_report_at = now + self._interval_s
            report = f"WATCHDOG=1\nSTATUS={problem()}"
            if details is not None:
                report += f"\nX_DETAILS={details().encode()}"
            notify(report.encode(), self._environment, wait=False)

    @contextmanager
    def while_starting(self) -> Iterator[None]:
        """Reports from a thread, because checking a database blocks the event loop. When a member restarts
        itself, the service manager keeps the watchdog active, and would otherwise kill it during a long repair."""
        done = threading.Event()

        def report() -> None:
            while not done.wait(self._interval_s):
                notify(b"WATCHDOG=1", self._environment, wait=False)

        if math.isfinite(self._interval_s):
            notify(b"WATCHDOG=1", self._environment, wait=False)
            threading.Thread(target=report, name="watchdog", daemon=True).start()
        try:
            yield
        finally:
            done.set()


def notify(message: bytes, environment: Mapping[str, str] = os.environ, *, wait: bool = True) -> None:
    """Sends a message with sd_notify.send(), and logs a failure."""
    try:
        sd_notify.send(message, environment, wait=wait)
    except OSError as error:
        log.warn("cannot notify the service manager", error=str(error))
