"""Locks and elections on a lease that the caller provides. New code should use Client.lock() and leadership().

Each client writes the key name/LEASE, as etcd's clients do, and the oldest key under name/ holds the lock. A holder
that cannot reach the store for longer than its lease's TTL loses the lock, perhaps without noticing. For strict mutual
exclusion, compare the key's create revision in the transactions that the lock protects.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator

from kvstore.client.arguments import to_bytes
from kvstore.client.compare import Compare, Op
from kvstore.client.errors import ClientError, LeaseLost
from kvstore.client.etcd_api import EtcdClient
from kvstore.client.recipes.election import observe_key
from kvstore.client.recipes.own_keys import first_matching, wait_event, write_own
from kvstore.client.requests import require_opened
from kvstore.client.results import Header, KeyValue
from kvstore.client.rpc.repeat import until_known
from kvstore.shared.lock_keys import is_holder, key_of

__all__ = ["SessionExpired", "Turn", "observe"]


class SessionExpired(LeaseLost):
    """The lease expired while the client waited for the lock."""


class Turn:
    """One client's request for a lock or for leadership, which waits its turn in the queue of requests.

    `key` is the request's key, and `revision` is its create revision, or 0 before acquire() and after release().
    `header` is the header of the response that showed that this client holds the lock."""

    def __init__(self, client: EtcdClient, name: str | bytes, lease_id: int) -> None:
        require_opened(lease_id)
        self.prefix = to_bytes(name) + b"/"
        self.key = key_of(self.prefix, lease_id)
        self.revision = 0
        self.header = Header()
        self._client = client
        self._lease_id = lease_id

    async def acquire(self, value: str | bytes = b"") -> None:
        """Waits until this client holds the lock, and withdraws the request if the wait is canceled. If a request with
        the same lease is already queued, that request keeps its position, and its key is set to `value`. Raises
        SessionExpired."""
        client, encoded_value = self._client, to_bytes(value)
        try:
            self.revision, stored = await write_own(
                client, self.key, encoded_value, self._lease_id, Op.get(self.key)
            )
            if stored.kvs[0].value != encoded_value:
                await client.put(self.key, encoded_value, ignore_lease=True)
            await self._wait_for_older()
            stored = await client.get(self.key)
            if not stored.kvs or stored.kvs[0].create_revision != self.revision:
                raise SessionExpired("the session expired while waiting")
            self.header = stored.header
        except BaseException:
            with contextlib.suppress(ClientError):
                await self.release()
            raise

    async def release(self) -> None:
        """Releases the lock or withdraws the request, and keeps the lease. It may be called more than once."""
        created, self.revision = self.revision, 0
        if created:
            is_own = Compare.create_revision(self.key) == created
            await until_known(lambda: self._client.txn([is_own], [Op.delete(self.key)]))

    async def _wait_for_older(self) -> None:
        while True:
            older = await first_matching(
                self._client,
                self.prefix,
                lambda kv: is_holder(self.prefix, kv.key, kv.lease),
                sort_order="descend",
                max_create_revision=self.revision - 1,
                keys_only=True,
            )
            if not older.kvs:
                return
            await wait_event(self._client, "DELETE", older.kvs[0].key, older.revision + 1)


def observe(client: EtcdClient, name: str | bytes) -> AsyncIterator[tuple[Header, KeyValue]]:
    """Yields the response header and the key of the current holder, and yields again whenever the holder or its value
    changes."""
    return observe_key(client, name)
