"""Implements kvstore.v1.Hosts by forwarding to the registrar of `kvctl up`, so that a member holds no CA key."""

from __future__ import annotations

import asyncio
import os

from kvstore import errors
from kvstore.hosts import channel
from kvstore.rpc import GATEWAY, Methods, Status, UnaryCall, UnaryMethod
from kvstore.shared.certs_layout import ENROLL_PATH, may_enroll

REQUEST_BYTES_MAX = 16 << 10
"""An application with all its keys has about one kilobyte."""
PENDING_MAX = 128
"""The limit for concurrent enrollments, each of which takes a file descriptor."""


class HostService:
    """Passes each request to the registrar, with the common name of the caller's verified certificate."""

    def __init__(self) -> None:
        self._socket_path = os.environ.get(channel.SOCKET_VARIABLE, "")
        self._pending: set[asyncio.Task[None]] = set()

    def methods(self) -> Methods:
        return {ENROLL_PATH: UnaryMethod(self._enroll)}

    def _enroll(self, call: UnaryCall, data: bytes) -> None:
        if not may_enroll(call.common_name) or GATEWAY in call.metadata:
            raise errors.PermissionDenied
        if len(data) > REQUEST_BYTES_MAX:
            raise errors.RequestTooLarge
        if len(self._pending) >= PENDING_MAX:
            raise errors.TooManyRequests
        if not self._socket_path:
            call.fail(Status.UNAVAILABLE, "kvstore: this member does not run on a managed host")
            return
        task = asyncio.get_running_loop().create_task(self._forward(call, call.common_name, data))
        self._pending.add(task)
        task.add_done_callback(self._pending.discard)

    async def _forward(self, call: UnaryCall, caller: str, data: bytes) -> None:
        try:
            status, response = await channel.ask(self._socket_path, caller, data)
        except (OSError, EOFError):
            status, response = (
                Status.UNAVAILABLE,
                b"kvstore: the agent of this member's host does not respond",
            )
        if status == Status.OK:
            call.reply(response)
        else:
            call.fail(status, response.decode())
