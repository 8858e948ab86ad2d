"""Reports a long-running command's present state to `kvctl up` or systemd."""

import asyncio
import contextlib
from collections.abc import Callable

from kvstore.shared.part_details import Details
from kvstore.shared.system import sd_notify, ticks

DETAILS_BYTES_MAX = 100_000
"""The size limit of the details, which must fit into one datagram."""


class Heartbeat:
    """Sends the whole state with every watchdog message, so that the next message makes up for a lost one.

    `problem` returns why the command cannot do its work now and what the operator should do, or "". `details` returns
    the data for `kvctl status`.
    """

    def __init__(self, problem: Callable[[], str], details: Callable[[], Details] = Details) -> None:
        self._problem, self._details = problem, details
        self._is_ready = False

    def set_ready(self) -> None:
        """Reports that the command has finished starting."""
        self._is_ready = True
        self.send()

    def send(self) -> None:
        lines = ["WATCHDOG=1", f"STATUS={' '.join(self._problem().split())}", *["READY=1"] * self._is_ready]
        with contextlib.suppress(OSError):
            sd_notify.send("\n".join(lines).encode(errors="replace"))
            # The details are a separate message, because systemd discards a long one.
            if sd_notify.watchdog_s() and len(details := self._details().encode()) <= DETAILS_BYTES_MAX:
                sd_notify.send(f"X_DETAILS={details}".encode())

    async def run(self) -> None:
        """Sends the state periodically until canceled. Returns immediately if there is no watchdog."""
        while limit_s := sd_notify.watchdog_s():
            self.send()
            await asyncio.sleep(ticks.until_next_s(limit_s / 2))
