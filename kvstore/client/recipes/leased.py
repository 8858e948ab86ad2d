"""The common part of locks, semaphores and elections: a queue of keys, each attached to a lease.

Each client writes its own key, which is deleted when its lease ends. The key's create revision is the position in the
queue, and the fencing token. A client holds the lock if fewer than `limit` keys in the queue are older than its own.
Other keys with the same prefix do not count (shared/lock_keys.py).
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
    """Something that a client holds with a lease. `async with` waits until it is held, and releases it at the end. The
    lease is renewed every third of ttl_s.

    A holder that cannot reach the store for ttl_s loses it: is_lost becomes true, another client may hold it, and
    leaving the block raises LeaseLost. So two clients may briefly believe that they hold it. To exclude that for a
    write to the store, put `held` into the transaction. For another system, pass `token` along, and let that system
    refuse lower tokens.
    """

    # Below the name: where the own key is written, where older keys are ahead in the queue, and where in there.
    _own, _queue = b"", b""
    _queues: tuple[bytes, ...] = (b"",)
    _limit = 1  # of holders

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
                f"the lease of {to_text(self._name)!r} ended early: somebody else may have held it meanwhile"
            )

    async def acquire(self, timeout_s: float | None = None) -> int:
        """Waits until it is held, and returns the token. Raises TimeoutError if others still hold it after timeout_s
        (0: do not wait), LeaseLost if the lease ends while waiting, and the errors of calls."""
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
        """Releases it. If the store cannot be reached, others can take it after at most ttl_s, when the lease has
        ended. May be called more than once."""
        session, self._session = self._session, None
        if session is not None:
            await self._leave(session)

    @property
    def key(self) -> bytes:
        """The key that shows who holds it. It is deleted at the end."""
        return self._key

    @property
    def token(self) -> int:
        """The fencing token, which is higher for each later holder; 0 while it is not held."""
        return self._token

    @property
    def is_lost(self) -> bool:
        """Whether the lease ended while this was held."""
        return self._session is not None and self._session.is_lost

    @property
    def held(self) -> Compare:
        """A condition for txn(): true only while this is held."""
        never = -1  # no key has such a revision, while 0 stands for one that does not exist
        return Compare.create_revision(self._key or self._name) == (self._token or never)

    async def wait_lost(self) -> None:
        """Waits until the lease is lost."""
        if self._session is None:
            raise RuntimeError(f"{to_text(self._name)!r} is not held")
        await self._session.lost.wait()

    async def _join(self, lease_id: int) -> bool:
        """Writes the key. Returns whether this client already holds the lock: True is certain."""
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
        """Returns the key of the one before this client, and the revision of the store; None if this client holds the
        lock."""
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
        """Waits until this client holds the lock. If only one can hold it, each client watches only the key before its
        own, so a release wakes one client and not all. Raises LeaseLost if its own key is gone by then."""
        while ahead is not None:
            key, revision = ahead
            alone = self._limit == 1
            watched = key if alone else self._queue_prefix
            await wait_event(self._client, "DELETE", watched, revision + 1, prefix=not alone)
            ahead = await self._ahead()
        if not (await self._client.txn([self.held])).succeeded:
            raise LeaseLost("the lease ended while waiting")

    async def _leave(self, session: LeaseSession) -> None:
        """Deletes the key, if this client still owns it, and ends the lease. The end of the lease alone would also
        delete the key, but later if the store cannot be reached. A lost lease has deleted it."""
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
    """Awaits the coroutine. Raises TimeoutError after timeout_s, or LeaseLost if the lease is lost before."""
    waiter, loss = asyncio.ensure_future(waiting), asyncio.ensure_future(lost.wait())
    try:
        await asyncio.wait((waiter, loss), timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        if waiter.done():
            return waiter.result()
        if loss.done():
            raise LeaseLost("the lease ended while waiting")
        raise TimeoutError(f"others still hold it after {timeout_s:g} s")
    finally:
        waiter.cancel()
        loss.cancel()
        await asyncio.wait((waiter, loss))
