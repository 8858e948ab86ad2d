"""The consumer that the claims of one client on one queue share. _queue_keys.py describes the keys.

Invariant: until a value is acknowledged, it is in exactly one of the queue, `claimed/` and `failed/`, because each move
is one transaction. A claim is created only while its key under `consumers/` exists. When that key is deleted, any
consumer returns the claimed values to the queue.
"""

import asyncio
import logging
import os
import time
from collections.abc import Hashable

from kvstore.client.arguments import to_bytes, to_text
from kvstore.client.compare import Compare, Op
from kvstore.client.errors import ClientClosed, ClientError, Compacted, NoSpace, QuotaExceeded
from kvstore.client.recipes._queue_keys import QueueKeys, failures_of, new_name
from kvstore.client.recipes._receipts import apply_once, time_limit
from kvstore.client.recipes.lock import ReadLock
from kvstore.client.threads import _shutdown
from kvstore.client.threads.cancellation import spawn, stop
from kvstore.client.threads.turns import Turn
from kvstore.client.values import ValueClient
from kvstore.client.watch import Resumed, after_read

RETRY_S = 1.0

log = logging.getLogger(__name__)


class Consumer:
    """A lock, and the task that returns abandoned values. Both end when no claim has used them for `ttl_s`, or when the
    client is closed."""

    def __init__(self, client: ValueClient, keys: QueueKeys, ttl_s: float, identity: Hashable) -> None:
        self._client, self._keys, self._ttl_s, self._identity = client, keys, ttl_s, identity
        self._lock = ReadLock(client, keys.lock_name, ttl_s=ttl_s)
        self._users, self._used_at = 0, time.monotonic()
        self._recovery: asyncio.Task[None] | None = None
        self._life = spawn(self._end_when_idle(), f"consumer of {keys.values!r}")
        self._life.add_done_callback(self._forget)
        _shutdown.register(self._shut_down, client)

    @staticmethod
    def joined(client: ValueClient, keys: QueueKeys, ttl_s: float) -> Consumer:
        """Returns the consumer of the running event loop, which lasts at least until `leave()`."""
        identity = os.getpid(), asyncio.get_running_loop(), client, keys.values, ttl_s
        if identity not in _consumers:
            _consumers[identity] = Consumer(client, keys, ttl_s, identity)
        _consumers[identity]._users += 1
        return _consumers[identity]

    def leave(self) -> None:
        self._users, self._used_at = self._users - 1, time.monotonic()

    async def prepare(self) -> None:
        """Starts to follow the other consumers. Returns their abandoned values first, so that `claim(0)` finds them."""
        if self._recovery is not None:
            return
        async with time_limit(self._client), Turn(self):
            if self._recovery is None:
                try:
                    revision = await self._recover_all()
                except NoSpace, QuotaExceeded:  # Consuming other values may make room.
                    revision = 0
                self._require_alive()
                self._recovery = spawn(self._keep_recovering(revision), f"recovery of {self._keys.values!r}")

    async def lock(self) -> ReadLock:
        """Returns a lock that is held. Earlier claims keep the object of a lost lock, which tells them of the loss."""
        async with Turn(self):
            self._require_alive()
            if not self._lock.is_held:
                spawn(self._lock.release(self._lock.token))
                self._lock = ReadLock(self._client, self._keys.lock_name, ttl_s=self._ttl_s)
                await self._lock.acquire()
            return self._lock

    def _require_alive(self) -> None:
        if _consumers.get(self._identity) is not self:
            raise ClientClosed("the client is closed")

    async def give_back(self, claim_key: bytes, value: bytes, failures: int) -> None:
        """Moves a claimed value to the end of the queue, and adds `failures` to its count."""
        name = self._keys.claimed_name(claim_key)
        while True:
            key = self._keys.values + new_name(name, failures_of(name) + failures)
            if await self.move(claim_key, key, value):
                return
            if not (await self._client.get(claim_key, count_only=True)).count:
                return  # It was acknowledged, or another consumer was faster.

    async def move(self, source: bytes, target: bytes, value: bytes, *ops: Op) -> bool:
        """Moves a claimed value and applies `ops`, unless the source is missing or the target exists."""
        conditions = [Compare.version(source) > 0, Compare.version(target) == 0]
        writes = [Op.delete(source), Op.put(target, value), *ops]
        return await apply_once(self._client, self._keys.receipts, conditions, writes, insist=True)

    async def _end_when_idle(self) -> None:
        try:
            while self._users or time.monotonic() < self._used_at + self._ttl_s:  # noqa: ASYNC110
                await asyncio.sleep(self._ttl_s)
        finally:
            self._forget()
            if self._recovery is not None:
                await stop(self._recovery)
            async with Turn(self):  # A canceled claim may still be acquiring the lock.
                await self._lock.release(self._lock.token)

    def _forget(self, ended: object = None) -> None:
        if _consumers.get(self._identity) is self:
            del _consumers[self._identity]
        _shutdown.unregister(self._shut_down)

    async def _shut_down(self, closer: object) -> None:
        self._forget()
        await stop(self._life)

    async def _keep_recovering(self, revision: int) -> None:
        last_error: type[ClientError] | None = None
        while True:
            try:
                revision, last_error = revision or await self._recover_all(), None
                watch = self._client.watch(
                    self._keys.consumers, prefix=True, start_revision=revision + 1, no_put=True
                )
                async with after_read(watch):
                    async for batch in watch:
                        for event in batch.events:
                            await self._recover(to_bytes(event.kv.key))
            except ClientClosed:
                return
            except Compacted, Resumed:
                pass
            except ClientError as error:
                if type(error) is not last_error:
                    name = to_text(self._keys.values)
                    log.warning("cannot return abandoned values to %r: %s; retrying", name, error)
                last_error = type(error)
                await asyncio.sleep(RETRY_S)
            revision = 0

    async def _recover_all(self) -> int:
        """Returns the values of all consumers that have ended, and then the revision from which to watch for others."""
        # In this order, the consumer of a listed claim is missing only if it has ended.
        claims = await self._client.get(self._keys.claimed, prefix=True, keys_only=True)
        if claims.kvs:
            alive = await self._client.get(self._keys.consumers, prefix=True, keys_only=True)
            owners = {self._keys.consumer_of(to_bytes(kv.key)) for kv in claims.kvs}
            for ended in owners.difference(kv.key for kv in alive.kvs):
                await self._recover(ended)
        return claims.revision

    async def _recover(self, consumer_key: bytes) -> None:
        """Returns the values of a consumer that has ended, in the order in which it claimed them."""
        claims = await self._client.get(self._keys.claims_of(consumer_key), prefix=True, keys_only=True)
        for listed in sorted(claims.kvs, key=lambda kv: kv.create_revision):
            for kv in (await self._client.get(listed.key)).kvs:
                await self.give_back(to_bytes(kv.key), kv.value, 1)


_consumers: dict[Hashable, Consumer] = {}
