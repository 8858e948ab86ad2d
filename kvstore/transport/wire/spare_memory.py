"""Measures how much more memory a member's clients may use. Pure."""

from collections.abc import Callable
from typing import Final

from kvstore.transport.wire.accounts import SOCKET_BYTES, Accounts

COLLECTION_INTERVALS: Final = 50
"""A garbage collection blocks the event loop, so the next one waits this many times as long as it took."""


class SpareMemory:
    """Measures the process, and frees what it can when the result is too low."""

    def __init__(
        self,
        accounts: Accounts,
        *,
        measure: Callable[[], int],
        trim: Callable[[], None],
        collect: Callable[[], None],
        now: Callable[[], float],
    ) -> None:
        """ClientMemory describes the callbacks."""
        self._accounts = accounts
        self._measure_process = measure
        self._trim = trim
        self._collect = collect
        self._now = now
        self._next_collection_at = 0.0
        self.bytes = 0  # as measured, minus the growth since then
        self.unrefreshed_bytes = 0  # the growth since the accounts were last refreshed

    def take(self, size: int) -> None:
        self.bytes -= size
        self.unrefreshed_bytes += size

    def measure(self) -> None:
        accounts = self._accounts
        self.bytes = self._measure_process() - accounts.sent_bytes - SOCKET_BYTES * len(accounts.open)

    def recover(self, wanted_bytes: int) -> None:
        """Measures again, after it has found out what clients have read if less than `wanted_bytes` is spare."""
        self.measure()
        if self.bytes >= wanted_bytes:
            return
        self._accounts.refresh()
        self.unrefreshed_bytes = 0
        self.measure()
        if self.bytes < wanted_bytes:
            self._trim()
            self.measure()

    def free_garbage(self) -> None:
        """Measures again after a garbage collection, if one is due."""
        began = self._now()
        if began >= self._next_collection_at:
            self._collect()
            self._next_collection_at = began + COLLECTION_INTERVALS * (self._now() - began)
        self._trim()
        self.measure()
