"""Makes the member list watchable, which it is not in etcd's API. Each member host keeps its hash in a leased key.

Invariant: the keys only save requests. A host polls the list unless a quorum of the members has such keys, and all keys
match the list that it knows. Every change of the list then involves a member whose host publishes the change, even if
other member hosts write no key, as in 0.5.0. Values are only compared, so another hash would only cause polling.
"""

from __future__ import annotations

import asyncio
import hashlib
import time

from kvstore.client import Client, results
from kvstore.client.errors import LeaseNotFound, NoSpace, PermissionDenied, QuotaExceeded
from kvstore.client.results import Member
from kvstore.client.rpc import methods
from kvstore.hosts.records import MEMBER_LISTS
from kvstore.up.agent.changes import RECONCILE_S, Changes
from kvstore.up.agent.presence import RENEWAL_S, TTL_S


def _digest(members: list[Member]) -> bytes:
    fields = sorted((each.id, each.is_learner, each.peer_urls, each.client_urls) for each in members)
    return hashlib.sha256(repr(fields).encode()).hexdigest().encode()


class Publisher:
    """Writes a member host's key with its administrator's client. Methods raise ClientError."""

    def __init__(self, client: Client, host_id: str) -> None:
        self._client, self._key = client, MEMBER_LISTS + host_id
        self._lease, self._renewed_at = 0, 0.0

    async def publish(self) -> int:
        """Makes the key match the present member list, or deletes it on a full store. Returns the revision read."""
        from kvstore.hosts import users  # imported late, because a plain host does not need it

        client = self._client
        stored, digest = await client.get(self._key), _digest(await client.members())
        try:
            if not self._lease:
                await users.allow_member_lists(client)
                self._lease, self._renewed_at = (await client.lease_grant(TTL_S)).id, time.monotonic()
            if [(kv.value, kv.lease) for kv in stored.kvs] != [(digest, self._lease)]:
                await client.put(self._key, digest, lease=self._lease)
        except (NoSpace, QuotaExceeded, LeaseNotFound):
            self._lease = 0
            if stored.kvs:
                await client.delete(self._key)
        return stored.revision

    async def renew(self) -> bool:
        """Renews the lease when that is due. Returns False if the key must be published again."""
        if self._lease and (now := time.monotonic()) - self._renewed_at >= RENEWAL_S:
            try:
                await self._client.lease_keep_alive_once(self._lease)
                self._renewed_at = now
            except LeaseNotFound:
                self._lease = 0
        return bool(self._lease)


class Subscriber:
    """Follows the keys with a host's client, and sets `wake` when they change."""

    def __init__(self, client: Client, wake: asyncio.Event) -> None:
        self._client, self._changes = client, Changes(client, [MEMBER_LISTS], wake)
        self._digests: list[bytes] = []
        self._denied_until = 0.0

    async def is_current(self, members: list[Member]) -> bool:
        """Returns whether the cluster still has these members. Raises ClientError."""
        if self._changes.is_pending and time.monotonic() >= self._denied_until:
            try:
                result = await self._client.get(MEMBER_LISTS, prefix=True)
            except PermissionDenied:
                self._digests, self._denied_until = [], time.monotonic() + RECONCILE_S
            else:
                # A registrar of 0.5.0 restores a deleted key without its lease.
                self._digests = [kv.value for kv in result.kvs if kv.lease]
                await self._changes.watch_after(result.revision)
        known, voter_count = _digest(members), sum(not each.is_learner for each in members)
        if set(self._digests) == {known} and 2 * len(self._digests) > voter_count:
            return True
        listed = await self._client.caller.read(methods.MEMBER_LIST, methods.MEMBER_LIST.request())
        return known == _digest(list(map(results.member, listed.members)))

    async def stop(self) -> None:
        """Ends the watch until the next call of is_current()."""
        await self._changes.stop()
