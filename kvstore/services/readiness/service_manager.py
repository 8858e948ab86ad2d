"""Notifies systemd, if it started this process, that the command is ready and alive.

In a unit with Type=notify, systemd waits for READY=1 from the process that it started (systemd.service(5)), which is
kvctl and not the command. With WatchdogSec= it also expects WATCHDOG=1 regularly (sd_watchdog_enabled(3)).
"""

import asyncio
import logging
import os
from collections.abc import Mapping

from kvstore.shared.system import sd_notify

# The variables in the command's sd_notify messages that also apply to the unit. MAINPID, FDSTORE and BARRIER are left
# out, because they refer to a process or to file descriptors.
_FORWARDED = {
    *("READY", "RELOADING", "MONOTONIC_USEC", "STOPPING", "STATUS", "ERRNO", "BUSERROR"),
    *("EXTEND_TIMEOUT_USEC", "WATCHDOG", "WATCHDOG_USEC"),
}

log = logging.getLogger(__name__)


class ServiceManager:
    """Sends sd_notify messages to systemd. Does nothing if NOTIFY_SOCKET is not set."""

    def __init__(self, environment: Mapping[str, str] = os.environ) -> None:
        self._environment = environment
        self.watchdog_s = sd_notify.watchdog_s(environment)

    def command_environment(self) -> dict[str, str]:
        """Returns the environment for the command, without the watchdog variables, which are meant for this process."""
        return {
            name: value
            for name, value in self._environment.items()
            if name not in ("WATCHDOG_PID", "WATCHDOG_USEC")
        }

    def notify(self, message: bytes) -> None:
        try:
            sd_notify.send(message, self._environment)
        except OSError as error:
            log.warning("cannot send %s to systemd: %s", message.decode(errors="replace").strip(), error)

    def forward(self, message: bytes) -> None:
        """Forwards the variables of a command's message that also apply to the unit."""
        lines = [
            line for line in message.splitlines() if line.partition(b"=")[0].decode("latin-1") in _FORWARDED
        ]
        if lines:
            self.notify(b"\n".join(lines))

    async def keep_alive(self) -> None:
        """Sends WATCHDOG=1 until canceled. Returns immediately if there is no watchdog."""
        while self.watchdog_s:
            self.notify(b"WATCHDOG=1")
            await asyncio.sleep(self.watchdog_s / 2)
