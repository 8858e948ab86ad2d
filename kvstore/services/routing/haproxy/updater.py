"""The base class of the updaters of one backend (backend.py) and of a pool of backends (pool.py). It notices a restart
of HAProxy, drains withdrawn servers, and checks the responses to commands."""

import asyncio
import logging
from collections.abc import Collection, Mapping, Sequence

from kvstore.services.routing.haproxy.plan import IN_USE, Server, Target, plan, refusal, unwanted
from kvstore.services.routing.haproxy.runtime_api import socket_identity
from kvstore.services.routing.proxy_updater import ProxyUpdater
from kvstore.services.routing.setting_warnings import Setting

MAX_LOGGED = 10  # commands or services in one log line
ANSWER_DELAY_S = 0.01
"""Seconds to wait before reading responses to the commands that update() has sent directly (early commands). HAProxy
writes each response separately. A reader that woke up for each response would take CPU time from HAProxy between the
commands, and so delay the first requests to a new server.
"""

log = logging.getLogger(__name__)


class HaproxyUpdater(ProxyUpdater):
    """The base class of HAProxy's updaters. Instances must have IP addresses."""

    outdated_check_s = 0.1
    recovery_message = "HAProxy is reachable again"

    def __init__(
        self, socket_path: str, *, interval: float = 1.0, drain: float | None = None, server_options: str = ""
    ) -> None:
        """`interval` and `drain` are in seconds. Connections to a withdrawn instance are closed after `drain`, or never
        if `drain` is None. `server_options` are appended to `add server`."""
        super().__init__(interval)
        self._socket_path = socket_path
        self._drain_s = drain
        self._server_options = server_options
        self._identity: tuple[int, ...] = ()  # the last result of socket_identity()
        self._unwanted_since: dict[str, dict[str, float]] = {}  # servers to remove, by backend and name
        if "ssl" not in server_options.split():
            self.warnings.limitations = {
                **self.warnings.limitations,
                Setting.TLS: "HAProxy uses TLS only if --server-options includes ssl",
            }

    def is_outdated(self) -> bool:
        """Returns whether HAProxy's socket was replaced, which indicates a restart or a reload."""
        return socket_identity(self._socket_path) != self._identity

    def _notice_restart(self) -> bool:
        """Returns whether HAProxy has restarted since the last call."""
        if has_restarted := self.is_outdated():
            self._identity, self.failures = socket_identity(self._socket_path), 0
        return has_restarted

    def _plan(
        self,
        backend: str,
        current: Mapping[str, Server],
        desired: Mapping[str, Target],
        unusable: Collection[str] = (),
    ) -> list[str]:
        """Returns the commands for one backend. A server's drain time starts when this process first sees that the
        server is unwanted, so it starts over when this process restarts."""
        now, drain_s = asyncio.get_running_loop().time(), self._drain_s
        previous_times = self._unwanted_since.get(backend, {})
        unwanted_times = self._unwanted_since[backend] = {
            name: previous_times.get(name, now) for name in unwanted(current, desired)
        }
        expired = [
            name
            for name, started_at in unwanted_times.items()
            if drain_s is not None and now - started_at >= drain_s
        ]
        return plan(
            backend, current, desired, expired=expired, unusable=unusable, options=self._server_options
        )

    def _check_answers(
        self, commands: Sequence[str], answers: Sequence[str], *, warns: bool = True
    ) -> list[str]:
        """Logs the commands from _plan() that took effect, and returns those that HAProxy rejected."""
        applied_commands, rejected_commands = [], []
        for command, answer in zip(commands, answers, strict=True):
            if reason := refusal(command, answer):
                rejected_commands.append(command)
                if warns:
                    self.warn_once(f"HAProxy refused {command!r}: {reason}")
            # Deletions and shutdowns are repeated while a server is in use, and would flood the log.
            elif IN_USE not in answer and not command.startswith("shutdown "):
                applied_commands.append(command)
        log_commands(applied_commands)
        return rejected_commands


def log_commands(commands: Sequence[str]) -> None:
    if commands:
        log.info("HAProxy: %s", abridged(commands, "; "))


def abridged(items: Sequence[str], separator: str) -> str:
    more = len(items) - MAX_LOGGED
    return separator.join(items[:MAX_LOGGED]) + (f" and {more} more" if more > 0 else "")
