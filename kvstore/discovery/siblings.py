"""Lets the workers of one server see each other, so that an exiting worker knows whether another one will take over.

Each worker binds a socket in Linux's abstract namespace, which needs no file and disappears when the worker dies. On
other systems, a worker sees no siblings.
"""

import contextlib
import hashlib
import secrets
import socket
import sys

from kvstore.client.threads import forks

_bound_sockets: set[socket.socket] = set()


class Siblings:
    """The processes on this host that want to announce the same instance, which `identity` describes."""

    def __init__(self, identity: str) -> None:
        self._prefix = f"kvstore-announce-{hashlib.sha256(identity.encode()).hexdigest()[:24]}-"
        self._socket: socket.socket | None = None

    def join(self) -> None:
        """Makes this process visible to the others."""
        if sys.platform == "linux":
            with contextlib.suppress(OSError):  # A sandbox may forbid Unix sockets.
                self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
                _bound_sockets.add(self._socket)
                self._socket.bind(f"\0{self._prefix}{secrets.token_hex(8)}")

    def leave(self) -> None:
        if self._socket is not None:
            _bound_sockets.discard(self._socket)
            self._socket.close()

    def remain(self) -> bool:
        """Returns whether any process has joined and not left."""
        with contextlib.suppress(OSError), open("/proc/net/unix", "rb") as table:
            return f" @{self._prefix}".encode() in table.read()
        return False


def _close_inherited() -> None:
    """Keeps a worker's own child processes from being mistaken for workers."""
    while _bound_sockets:
        _bound_sockets.pop().close()


forks.in_child(_close_inherited)
