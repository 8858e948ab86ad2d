"""The common part of locks, semaphores and elections: a queue of keys, each attached to a lease.

Each client writes its own key, which is deleted when its lease ends. The key's create revision is the position in the
queue, and the fencing token. A client holds the lock if fewer than `limit` keys in the queue are older than its own.
Other keys with the same prefix are ignored (see kvstore/shared/lock_keys.py).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine
from typing import Any, Self

from kvstore.client.arguments import to_bytes, to_text
from kvstore.client.compare import Compare, Op
from kvstore.client.errors import ClientError, LeaseLost
from kvstore.client.lease import LeaseSession
from kvstore.client.recipes.own_keys import first_own, wait_event, write_own
from kvstore.client.results import KeyValue
from kvstore.client.rpc.repeat import until_known
from kvstore.client.values import ValueClient
from kvstore.shared.lock_keys import is_holder, key_of


class Leased:
    """The base class of locks, semaphores and leadership, which a client holds through a lease. `async with` acquires
    the lock on entry and releases it on exit. The lease is renewed three times per `ttl_s`.

    A holder that cannot reach the store for `ttl_s` seconds loses the lock: `is_lost` becomes true, another client may
    acquire the lock, and exiting the block raises `LeaseLost`. Two clients may therefore briefly both believe that they
    hold it. To protect a write to the store, add `held` to the conditions of a transaction. To protect another system,
    send it the fencing token, `token`, and have that system reject lower tokens.
    """

    # Key prefixes, relative to the lock's name. This client writes its key under _own, and looks under _queue for older
    # keys to wait for. _queues lists the prefixes within _queue that contain holders.
    _own, _queue = b"", b""
    _queues: tuple[bytes, ...] = (b"",)
    _limit = 1  # maximum number of holders

    def __init__(
        self, client: ValueClient, name: str | bytes, *, ttl_s: int = 10, timeout_s: float | None = None
    ) -> None:
        self._client = client
        self._name = to_bytes(name)
        self._ttl_s = ttl_s
        self._timeout_s = timeout_s
        self._session: LeaseSession | None = None
        self._key = b""
        self._token = 0
        self._value = b""
        self._own_prefix = self._name + b"/" + self._own
        self._queue_prefix = self._name + b"/" + self._queue

    async def __aenter__(self) -> Self:
        await self.acquire(self._timeout_s)
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        was_lost = self.is_lost
        await self.release()
        if was_lost and error is None:
            raise LeaseLost(
                f"the lease of {to_text(self._name)!r} was lost: another client may have held the lock"
            )

    async def acquire(self, timeout_s: float | None = None) -> int:
        """Waits until the lock is acquired, and returns the fencing token. Raises `TimeoutError` if other clients still
        hold the lock after `timeout_s` (0 does not wait), `LeaseLost` if the lease expires during the wait, and
        `ClientError` if a request fails."""
        if self._session is not None:
            raise RuntimeError(
                f"{to_text(self._name)!r} is held by this object already; use one object for each holder"
            )
        session = self._client.lease(self._ttl_s)
        await session.__aenter__()
        try:
            if not await self._join(session.id) and (ahead := await self._ahead()):
                await _before(self._wait(ahead), session.lost, timeout_s)
        except BaseException:
            await self._leave(session)
            raise
        self._session = session
        return self._token

    async def release(self) -> None:
        """Releases the lock. If the store is unreachable, other clients can acquire the lock when the lease expires,
        after at most `ttl_s`. It is safe to call this method more than once."""
        session, self._session = self._session, None
        if session is not None:
            await self._leave(session)

    @property
    def key(self) -> bytes:
        """The key that represents this holder. It is deleted on release."""
        return self._key

    @property
    def token(self) -> int:
        """The fencing token, which increases with each new holder. It is 0 while the lock is not held."""
        return self._token

    @property
    def is_lost(self) -> bool:
        """Whether the lease was lost while the lock was held."""
        return self._session is not None and self._session.is_lost

    @property
    def held(self) -> Compare:
        """A condition for `txn()` that is true only while this object holds the lock."""
        never = -1  # No key has this revision, whereas 0 would match a missing key.
        return Compare.create_revision(self._key or self._name) == (self._token or never)

    async def wait_lost(self) -> None:
        """Waits until the lease is lost."""
        if self._session is None:
            raise RuntimeError(f"{to_text(self._name)!r} is not held")
        await self._session.lost.wait()

    async def _join(self, lease_id: int) -> bool:
        """Writes this client's key. Returns True if the client holds the lock. If it returns False, the client may
        still hold the lock, so the caller must check the queue."""
        self._key = key_of(self._own_prefix, lease_id)
        queue = Op.get(
            self._queue_prefix,
            prefix=True,
            sort_target="create",
            sort_order="ascend",
            limit=self._limit,
            keys_only=True,
        )
        self._token, first = await write_own(self._client, self._key, self._value, lease_id, queue)
        return sum(kv.create_revision < self._token for kv in first.kvs) < self._limit

    async def _ahead(self) -> tuple[bytes, int] | None:
        """Returns the key that precedes this client's key in the queue, and the store's revision. Returns None if this
        client holds the lock."""
        older = await first_own(
            self._client,
            self._queue_prefix,
            self._is_holder,
            count=self._limit,
            sort_order="descend",
            max_create_revision=self._token - 1,
            keys_only=True,
        )
        return (older.kvs[0].key, older.revision) if len(older.kvs) == self._limit else None

    def _is_holder(self, kv: KeyValue) -> bool:
        return any(is_holder(self._queue_prefix + queue, kv.key, kv.lease) for queue in self._queues)

    async def _wait(self, ahead: tuple[bytes, int] | None) -> None:
        """Waits until this client holds the lock. If the lock allows only one holder, each client watches only the key
        before its own, so a release wakes only one client. Raises LeaseLost if this client's key was deleted during the
        wait."""
        while ahead is not None:
            key, revision = ahead
            alone = self._limit == 1
            watched = key if alone else self._queue_prefix
            await wait_event(self._client, "DELETE", watched, revision + 1, prefix=not alone)
            ahead = await self._ahead()
        if not (await self._client.txn([self.held])).succeeded:
            raise LeaseLost("the lease ended while waiting")

    async def _leave(self, session: LeaseSession) -> None:
        """Deletes the key, if this client still owns it, and revokes the lease. Ending the lease would also delete the
        key, but with a longer delay if the store is unreachable. If the lease was lost, the key is already deleted."""
        request = [self.held], [Op.delete(self._key)]
        is_written, self._token = self._token > 0 and not session.is_lost, 0
        try:
            if is_written:
                with contextlib.suppress(ClientError, TimeoutError):
                    async with asyncio.timeout(self._ttl_s):  # after that the lease has ended anyway
                        await until_known(lambda: self._client.txn(*request))
        finally:
            await session.__aexit__(None, None, None)


async def _before(waiting: Coroutine[Any, Any, None], lost: asyncio.Event, timeout_s: float | None) -> None:
    """Awaits the coroutine. Raises TimeoutError after `timeout_s`, or LeaseLost if the lease is lost first."""
    waiter, loss = asyncio.ensure_future(waiting), asyncio.ensure_future(lost.wait())
    try:
        await asyncio.wait((waiter, loss), timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        if waiter.done():
            return waiter.result()
        if loss.done():
            raise LeaseLost("the lease ended while waiting")
        raise TimeoutError(f"the lock is still held by another client after {timeout_s:g} s")
    finally:
        waiter.cancel()
        loss.cancel()
        await asyncio.wait((waiter, loss))
