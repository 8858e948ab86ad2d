"""Keeps a host's status key in the store for as long as its agent runs."""

from __future__ import annotations

import time

from kvstore.client import Client
from kvstore.client.errors import LeaseNotFound
from kvstore.hosts.records import STATUSES, HostStatus

TTL_S = 15
"""The seconds after which a silent host counts as absent. A restart takes less."""


class Presence:
    """The status key and its lease."""

    def __init__(self) -> None:
        self._lease = self._written_lease = 0
        self._status: HostStatus | None = None
        self._renewed_at = 0.0
        self._is_shared_until = 0.0

    @property
    def has_twin(self) -> bool:
        """Whether another process has recently overwritten the status, which takes a copy of this host's identity."""
        return time.monotonic() < self._is_shared_until

    async def report(self, client: Client, host_id: str, status: HostStatus) -> None:
        """Writes the status if the store has another one, and renews the lease when it is due. Raises ClientError."""
        if status == self._status and time.monotonic() - self._renewed_at < TTL_S / 4:
            return
        try:
            is_alive = bool(self._lease and await client.lease_keep_alive_once(self._lease))
        except LeaseNotFound:
            is_alive = False
        if not is_alive:
            self._lease = (await client.lease_grant(TTL_S)).id
        # The round has just read from a quorum, so the member has this host's earlier writes.
        stored = (await client.get(key := STATUSES + host_id, serializable=True)).kvs
        if self._written_lease == self._lease and stored and stored[0].lease != self._lease:
            self._is_shared_until = time.monotonic() + TTL_S
        if [(kv.value, kv.lease) for kv in stored] != [(status.encode(), self._lease)]:
            await client.put(key, status.encode(), lease=self._lease)
        self._written_lease = self._lease
        self._status, self._renewed_at = status, time.monotonic()
