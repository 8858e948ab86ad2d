"""Finds out whether the store serves the announcer, even while there is no container to announce."""

from __future__ import annotations

import asyncio
import time

from kvstore.client import Client, ClientError
from kvstore.client.errors import ConnectionLost, PermissionDenied, RequestTimeout, Unreachable
from kvstore.services.readiness.announcer_pool import AnnouncerPool
from kvstore.shared.instance import ROOT

INTERVAL_S, READ_S = 1.0, 8.0  # between checks, and between reads while the connection works
TOLERANCE_S = 5.0
"""Seconds for which a failure is not reported, so that an election or a member's restart goes unnoticed."""


class StoreContact:
    """Reads from the store periodically while run() runs, and watches the pool's registrations for errors."""

    def __init__(self, pool: AnnouncerPool, *, needs_all_services: bool) -> None:
        self._pool = pool
        self._needs_all_services = needs_all_services
        self._worked_at = self._read_due_at = time.monotonic()
        self._error: Exception | None = None

    @property
    def problem(self) -> str:
        """The cause and remedy of the present failure, or ""."""
        if time.monotonic() - self._worked_at < TOLERANCE_S:
            return ""
        if self._error is None or isinstance(self._error, Unreachable | ConnectionLost | RequestTimeout):
            cause = self._error or "no response"
            return f"cannot reach the store ({cause}); check that a quorum of its members is running"
        return (
            f"the store rejects the announcer ({self._error}); check the announcer's certificate and role, "
            "and `kvctl alarm list`"
        )

    async def run(self) -> None:
        while True:
            self._error = await self._read(self._pool.client) or self._pool.store_error()
            if self._error is None:
                self._worked_at = time.monotonic()
            await asyncio.sleep(INTERVAL_S)

    async def _read(self, client: Client) -> ClientError | None:
        try:
            if self._error or time.monotonic() >= self._read_due_at:
                self._read_due_at = time.monotonic() + READ_S
                await client.get(ROOT)
            await client.caller.connect(client.caller.choice.pinned, INTERVAL_S)
        except ClientError as error:
            if self._needs_all_services or not isinstance(error, PermissionDenied):
                return error
        return None
