"""Keeps a host's status key in the store for as long as its agent runs."""

from __future__ import annotations

import math
import time

from kvstore.client import Client
from kvstore.client.errors import LeaseNotFound
from kvstore.client.results import KeyValue
from kvstore.hosts.records import STATUSES, HostStatus

TTL_S = 15
"""The seconds after which a silent host counts as absent. A restart takes less."""
RENEWAL_S = 5.9
"""The least seconds between two renewals. A caller that checks every second survives an outage of half of the TTL."""


class Lease:
    """A lease that is renewed when its owner asks. Its ID is 0 while there is none. Methods raise ClientError."""

    def __init__(self) -> None:
        self.id, self.renewed_at = 0, 0.0

    async def grant(self, client: Client) -> None:
        self.id, self.renewed_at = (await client.lease_grant(TTL_S)).id, time.monotonic()

    async def renew(self, client: Client) -> bool:
        """Renews the lease when that is due. Returns False if there is no lease anymore."""
        if self.id and (now := time.monotonic()) - self.renewed_at >= RENEWAL_S:
            try:
                await client.lease_keep_alive_once(self.id)
                self.renewed_at = now
            except LeaseNotFound:
                self.id = 0
        return bool(self.id)


class Presence:
    """The status key and its lease."""

    def __init__(self) -> None:
        self.lease, self._written_lease = Lease(), 0
        self._status: HostStatus | None = None
        self._is_shared_until = 0.0
        self._is_overwritten = False

    @property
    def has_twin(self) -> bool:
        """Whether another process has recently overwritten the status, which takes a copy of this host's identity."""
        return time.monotonic() < self._is_shared_until

    def observe(self, stored: KeyValue | None) -> None:
        """Takes the status key as a quorum has just returned it. report() replaces a key that is not this process's."""
        if stored and stored.lease != self.lease.id == self._written_lease != 0:
            self._is_overwritten = True
        written = (self._status.encode(), self.lease.id) if self._status else None
        if not stored or (stored.value, stored.lease) != written:
            self._status = None

    async def report(self, client: Client, host_id: str, status: HostStatus) -> None:
        """Writes the status if the store has another one, and renews the lease when it is due. Raises ClientError."""
        if status != self._status:
            self.lease.renewed_at = -math.inf  # The lease may have been revoked.
        if not await self.lease.renew(client):
            await self.lease.grant(client)
            self._status = None
        elif self._is_overwritten:
            self._is_shared_until = time.monotonic() + TTL_S
        self._is_overwritten = False
        if status != self._status:
            await client.put(STATUSES + host_id, status.encode(), lease=self.lease.id)
            self._status, self._written_lease = status, self.lease.id
