"""The sending side of sd_notify(3). The supervisor of `kvctl up` imports this module, so it imports little."""

import atexit
import os
import socket
import sys
from collections.abc import Mapping

_sender: socket.socket | None = None


def send(
    message: bytes,
    environment: Mapping[str, str] = os.environ,
    *,
    wait: bool = False,
    descriptor: int | None = None,
) -> None:
    """Sends a message, and optionally a file descriptor, to NOTIFY_SOCKET if that variable is set. Raises OSError,
    which includes a full queue at the receiver unless `wait` is set."""
    global _sender
    if not (path := environment.get("NOTIFY_SOCKET")):
        return
    # The socket stays open, so that a process that has run out of descriptors does not appear to hang.
    if _sender is None:
        _sender = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        atexit.register(_sender.close)
    rights = [] if descriptor is None else [descriptor.to_bytes(4, sys.byteorder)]
    _sender.sendmsg(
        [message],
        [(socket.SOL_SOCKET, socket.SCM_RIGHTS, data) for data in rights],
        0 if wait else socket.MSG_DONTWAIT,
        "\0" + path[1:] if path[0] == "@" else path,  # "@" denotes an abstract socket.
    )


def watchdog_s(environment: Mapping[str, str] = os.environ) -> float:
    """Returns the most seconds allowed between this process's WATCHDOG=1 messages, or 0 if it has no watchdog."""
    pid, limit_us = str(os.getpid()), environment.get("WATCHDOG_USEC", "")
    is_ours = environment.get("NOTIFY_SOCKET") and environment.get("WATCHDOG_PID", pid) == pid
    return int(limit_us) / 1e6 if is_ours and limit_us.isdecimal() else 0.0
