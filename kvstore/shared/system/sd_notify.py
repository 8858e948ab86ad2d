"""The sending side of sd_notify(3). The supervisor of `kvctl up` imports this module, so it imports little."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping


def send(message: bytes, environment: Mapping[str, str] = os.environ, *, wait: bool = False) -> None:
    """Sends a message to NOTIFY_SOCKET, if that variable is set. Raises OSError, which includes a full queue at the
    receiver unless `wait` is set."""
    if path := environment.get("NOTIFY_SOCKET"):
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.setblocking(wait)
            sender.sendto(
                message, "\0" + path[1:] if path[0] == "@" else path
            )  # "@" denotes an abstract socket


def watchdog_s(environment: Mapping[str, str] = os.environ) -> float:
    """Returns the most seconds allowed between this process's WATCHDOG=1 messages, or 0 if it has no watchdog."""
    pid, limit_us = str(os.getpid()), environment.get("WATCHDOG_USEC", "")
    is_ours = environment.get("NOTIFY_SOCKET") and environment.get("WATCHDOG_PID", pid) == pid
    return int(limit_us) / 1e6 if is_ours and limit_us.isdecimal() else 0.0
