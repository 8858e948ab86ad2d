"""The requests with which a lock takes its turn in the store: a queue of keys, each attached to a lease.

Each client writes its own key, which is deleted when its lease ends. The key's create revision is the position in the
queue, and the fencing token. A client holds the lock if fewer than `limit` keys in the queue are older than its own.
Other keys with the same prefix are ignored (see kvstore/shared/lock_keys.py).
"""

import asyncio
from dataclasses import dataclass

from kvstore.client.compare import Compare, Op
from kvstore.client.errors import ClientClosed, ClientError, LeaseLost, OutcomeUnknown
from kvstore.client.recipes.holds import Hold
from kvstore.client.recipes.own_keys import first_matching, wait_event, write_own
from kvstore.client.results import KeyValue, RangeResult
from kvstore.client.rpc.repeat import until_known
from kvstore.client.values import ValueClient
from kvstore.shared.lock_keys import is_holder

GUARD_DELAY_S = 0.1
"""Seconds after which a holder starts to watch its own key. A client that holds the lock for less time avoids the
requests for that watch, and learns of a deletion when it releases the lock."""
GUARD_RETRY_S = 1.0


def exists(hold: Hold) -> Compare:
    return Compare.create_revision(hold.key) == hold.token


@dataclass(frozen=True)
class LockQueue:
    """The keys under `prefix` for which a client waits. `subqueues` lists the prefixes, relative to `prefix`, that
    directly contain such keys. `limit` is the maximum number of holders."""

    client: ValueClient
    prefix: bytes
    subqueues: tuple[bytes, ...]
    limit: int

    async def join(self, hold: Hold, value: bytes) -> bool:
        """Writes the key. Returns True if this client has certainly acquired the lock. False is inconclusive, so the
        caller must check the queue."""
        # Unlike a read of the oldest key, a count does not slow down as the deleted keys of past holders pile up.
        count = Op.get(self.prefix, prefix=True, count_only=True)
        hold.token, queue = await write_own(self.client, hold.key, value, hold.session.id, count)
        others = queue.count - hold.key.startswith(self.prefix)
        return others < self.limit

    async def ahead(self, hold: Hold) -> RangeResult | None:
        """Returns the `limit` keys that directly precede the hold in the queue, or None if fewer keys precede it, which
        means that the hold has the lock."""
        older = await first_matching(
            self.client,
            self.prefix,
            self._is_holder_or_waiter,
            count=self.limit,
            sort_order="descend",
            max_create_revision=hold.token - 1,
            keys_only=True,
        )
        return older if len(older.kvs) == self.limit else None

    def _is_holder_or_waiter(self, kv: KeyValue) -> bool:
        return any(is_holder(self.prefix + queue, kv.key, kv.lease) for queue in self.subqueues)

    async def advance(self, hold: Hold, ahead: RangeResult | None) -> None:
        """Waits until the hold reaches the front of the queue. A waiter reads the queue again only when a key directly
        before its own is deleted, so the requests for one release do not grow with the number of waiters."""
        while ahead is not None:
            keys = {kv.key for kv in ahead.kvs}
            watched = ahead.kvs[0].key if len(keys) == 1 else self.prefix
            await wait_event(
                self.client, "DELETE", watched, ahead.revision + 1, prefix=len(keys) > 1, among=keys
            )
            ahead = await self.ahead(hold)
        if not (await self.client.txn([exists(hold)])).succeeded:
            raise LeaseLost("the lease ended while waiting")

    async def wait_deleted(self, hold: Hold) -> None:
        """Waits until the key has disappeared. Raises ClientClosed."""
        while True:
            try:
                result = await self.client.txn([exists(hold)])
                if not result.succeeded:
                    return
                await wait_event(self.client, "DELETE", hold.key, result.revision + 1)
            except ClientClosed:
                raise
            except ClientError:
                await asyncio.sleep(GUARD_RETRY_S)

    async def leave(self, hold: Hold) -> bool:
        """Deletes the key. Returns False if the key was certainly already missing. Raises ClientError."""
        request = [exists(hold)], [Op.delete(hold.key)]
        try:
            return (await self.client.txn(*request)).succeeded
        except OutcomeUnknown:
            await until_known(lambda: self.client.txn(*request))
            return True
