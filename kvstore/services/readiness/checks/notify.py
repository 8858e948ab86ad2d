"""The check `notify`: the command itself reports when it is ready, by systemd's notify protocol (sd_notify(3)).

    READY=1           the command is ready
    STOPPING=1        the command is no longer ready
    STATUS=text       is logged
    RELOADING=1       is ignored, because a service keeps serving while it reloads
    WATCHDOG=1        the command is alive; it becomes unready if this message does not arrive within the timeout
    WATCHDOG=trigger  the command is not ready until the next WATCHDOG=1
    WATCHDOG_USEC=n   sets the watchdog timeout
    BARRIER=1         is acknowledged by closing the attached file descriptor

Messages are accepted from the command's process group, the current user and root. Other variables are ignored, as
the protocol requires.
"""

import array
import asyncio
import contextlib
import logging
import os
import shutil
import socket
import struct
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass, replace

from kvstore.services.readiness.checks.health import CheckPolicy
from kvstore.services.readiness.checks.probe import Answer, Probe
from kvstore.services.readiness.process import Child

REPORT_INTERVAL_S = 10.0
MAX_MESSAGE_BYTES = 8192
MAX_DESCRIPTORS = 64
_CREDENTIALS = struct.Struct("3i")  # pid, uid, gid
_ANCILLARY_BYTES = socket.CMSG_SPACE(_CREDENTIALS.size) + socket.CMSG_SPACE(4 * MAX_DESCRIPTORS)

log = logging.getLogger(__name__)


@dataclass(slots=True)
class NotifyState:
    """The readiness of a command, according to its messages. Pure: `now` is passed in, in seconds."""

    watchdog_s: float = 0.0  # 0: no watchdog
    is_ready: bool = False  # according to READY=1 and STOPPING=1 alone, ignoring the watchdog
    unready_reason: str = "the command has not sent READY=1 to NOTIFY_SOCKET yet (sd_notify)"
    _alive_at: float = 0.0  # time of the last WATCHDOG=1
    _is_triggered: bool = False  # whether the command has sent WATCHDOG=trigger

    def apply(self, message: bytes, now: float) -> list[str]:
        """Applies one datagram. Returns its STATUS texts."""
        statuses = []
        for line in message.decode("utf-8", "replace").splitlines():
            name, _, value = line.partition("=")
            if name == "READY" and value == "1":
                self.is_ready, self._is_triggered, self._alive_at = True, False, now
            elif name == "STOPPING" and value == "1":
                self.is_ready, self.unready_reason = False, f"the command said {line}"
            elif name == "WATCHDOG" and value == "1":
                self._is_triggered, self._alive_at = False, now
            elif name == "WATCHDOG" and value == "trigger":
                self._is_triggered = True
            elif name == "WATCHDOG_USEC" and value.isascii() and value.isdigit():
                self.watchdog_s, self._alive_at = int(value) / 1e6, now
            elif name == "STATUS":
                statuses.append(value)
        return statuses

    def reason(self, now: float) -> str:
        """Returns why the command is not ready, or "" if it is ready."""
        if not self.is_ready:
            return self.unready_reason
        if self._is_triggered:
            return "the command said WATCHDOG=trigger"
        if (deadline := self.deadline) is not None and now >= deadline:
            return f"no WATCHDOG=1 for {self.watchdog_s:g} s"
        return ""

    @property
    def deadline(self) -> float | None:
        """The time at which the command becomes unready unless it sends WATCHDOG=1, or None if no watchdog is
        active."""
        is_watched = self.is_ready and self.watchdog_s > 0 and not self._is_triggered
        return self._alive_at + self.watchdog_s if is_watched else None


class NotifyProbe(Probe):
    """The probe for the check `notify`. ask() returns when the command's readiness changes, so nothing is polled.
    Without a change, ask() returns within REPORT_INTERVAL_S, so that the log shows which message is still missing.
    """

    def __init__(self, watchdog_s: float, forward: Callable[[bytes], None] | None = None) -> None:
        """`forward` is called with each message from the command."""
        super().__init__(REPORT_INTERVAL_S)
        self._loop = asyncio.get_running_loop()
        self._state = NotifyState(watchdog_s)
        self._forward = forward
        self._pending_answer: asyncio.Future[Answer | None] | None = None  # ask() awaits this future
        self._was_ready = False
        self._unready_report_s = self._timeout_s
        self._command_pid = 0
        self._directory = tempfile.mkdtemp(prefix="kvctl-notify-")
        os.chmod(self._directory, 0o711)  # the command may run as another user
        path = os.path.join(self._directory, "socket")
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.setblocking(False)
        if sys.platform == "linux":
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        self._socket.bind(path)
        os.chmod(path, 0o666)
        self._loop.add_reader(self._socket, self._on_readable)
        self.environment = {"NOTIFY_SOCKET": path}
        if watchdog_s:
            self.environment["WATCHDOG_USEC"] = str(round(watchdog_s * 1e6))

    def policy(self, policy: CheckPolicy) -> CheckPolicy:
        """Disables `rise` and `fall`, so that the command's messages take effect immediately."""
        if policy.max_flips:  # A flapping instance is withdrawn by the first result after hold_s.
            self._unready_report_s = min(self._timeout_s, policy.hold_s)
        return replace(policy, rise=1, fall=1, interval_s=0.001, jitter=0.0)

    def started(self, child: Child) -> None:
        self._command_pid, self._was_ready = child.pid, False

    async def ask(self) -> Answer:
        report_at = self._loop.time() + (self._timeout_s if self._was_ready else self._unready_report_s)
        while (answer := self._answer_if_changed(is_due=self._loop.time() >= report_at)) is None:
            # Only a command that is ready can become unready without a message.
            watchdog_deadline = self._state.deadline if self._was_ready else None
            self._pending_answer = self._loop.create_future()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(min(report_at, watchdog_deadline or report_at)):
                    if (answer := await self._pending_answer) is not None:
                        break
        return answer

    def _answer_if_changed(self, *, is_due: bool = False) -> Answer | None:
        """Returns the current result if readiness has changed or `is_due` is true, and None otherwise."""
        reason = self._state.reason(self._loop.time())
        is_ready = not reason
        if is_ready == self._was_ready and not is_due:
            return None
        self._was_ready = is_ready
        return Answer(is_ready, reason)

    def _on_readable(self) -> None:
        try:
            message, ancillary, _, _ = self._socket.recvmsg(MAX_MESSAGE_BYTES, _ANCILLARY_BYTES)
        except BlockingIOError, InterruptedError:
            return
        pid = uid = -1
        for level, kind, data in ancillary:
            if sys.platform == "linux" and (level, kind) == (socket.SOL_SOCKET, socket.SCM_CREDENTIALS):
                pid, uid, _ = _CREDENTIALS.unpack_from(data)
            elif (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
                descriptors = array.array("i", data[: len(data) - len(data) % 4])
                for descriptor in descriptors:  # the sender of BARRIER=1 waits for this close
                    os.close(descriptor)
        if uid not in (0, os.getuid()) and not self._is_in_command_group(pid):
            log.warning(
                "ignored a message from process %d, user %d, which do not belong to the command", pid, uid
            )
            return
        for status in self._state.apply(message, self._loop.time()):
            log.info("status: %s", status)
        if self._pending_answer is not None and not self._pending_answer.done():
            answer = self._answer_if_changed()
            self._pending_answer.set_result(answer)
            if answer is not None:
                self.on_answer(answer)
        if self._forward is not None:
            self._loop.call_soon(self._forward, message)  # later, so that the announcement is not delayed

    def _is_in_command_group(self, pid: int) -> bool:
        try:
            return pid > 0 and os.getpgid(pid) == self._command_pid
        except ProcessLookupError:
            return False

    def close(self) -> None:
        self._loop.remove_reader(self._socket)
        self._socket.close()
        shutil.rmtree(self._directory, ignore_errors=True)
