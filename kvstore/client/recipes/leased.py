"""The common part of locks, semaphores and elections: a queue of keys, each attached to a lease.

Each client writes its own key, which is deleted when its lease ends. The key's create revision is the position in the
queue, and the fencing token. A client holds the lock if fewer than `limit` keys in the queue are older than its own.
Other keys with the same prefix are ignored (see kvstore/shared/lock_keys.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import sys
from collections.abc import Callable
from types import EllipsisType, FrameType
from typing import Self

from kvstore.client import lease
from kvstore.client.arguments import to_bytes, to_text
from kvstore.client.compare import Compare, Op
from kvstore.client.errors import ClientClosed, ClientError, LeaseLost, OutcomeUnknown
from kvstore.client.recipes.holds import Hold, Holds
from kvstore.client.recipes.own_keys import first_matching, wait_event, write_own
from kvstore.client.results import KeyValue, RangeResult
from kvstore.client.rpc.repeat import until_known
from kvstore.client.threads import _shutdown
from kvstore.client.threads.cancellation import finish, spawn
from kvstore.client.threads.owners import current_owner
from kvstore.client.values import ValueClient
from kvstore.shared.lock_keys import is_holder, key_of

GUARD_DELAY_S = 0.1
"""Seconds after which a holder starts to watch its own key. A client that holds the lock for less time avoids the
requests for that watch, and learns of a deletion when it releases the lock."""
GUARD_RETRY_S = 1.0


class Leased:
    """The base class of locks, semaphores and leadership, which a client holds through a lease. `async with` acquires
    the lock on entry and releases it on exit. The lease is renewed three times per `ttl_s`.

    Threads or tasks that share this object take turns, as with `threading.Lock`, and any of them may call `release()`.
    Exiting a block ends only the acquisition of that block, and raises `LeaseLost` if another thread or task released
    it. A lock stays with the process that acquired it: a forked process can use `held` and `token`, but never releases
    the lock. Closing the client or exiting the process releases it; see `Client.close()`.

    A holder loses the lock if it cannot reach the store for `ttl_s` seconds, or if its key is deleted. `is_held` then
    becomes false, another client may acquire the lock, and exiting the block raises `LeaseLost`. Two clients may
    therefore briefly both believe that they hold it. To protect a write to the store, add `held` to the conditions of a
    transaction. To protect another system, send it the fencing token, `token`, and have that system reject lower
    tokens.
    """

    # Key prefixes, relative to the lock's name. This client writes its key under _own, and looks under _queue for older
    # keys to wait for. _subqueues lists the prefixes, relative to _queue, that directly contain such keys. For example,
    # the writer of a read-write lock waits for both readers and writers: its _queue is empty, and its _subqueues are
    # read/ and write/.
    _own, _queue = b"", b""
    _subqueues: tuple[bytes, ...] = (b"",)
    _limit = 1  # maximum number of holders

    def __init__(
        self, client: ValueClient, name: str | bytes, *, ttl_s: float = 10, timeout_s: float | None = None
    ) -> None:
        self._client = client
        self._name = to_bytes(name)
        self._ttl_s = ttl_s
        self._timeout_s = timeout_s
        self._holds = Holds()
        self._on_queued: Callable[[], None] = lambda: None
        self._last_key = b""
        self._value = b""
        self._own_prefix = self._name + b"/" + self._own
        self._queue_prefix = self._name + b"/" + self._queue

    async def __aenter__(self) -> Self:
        self._reject_nesting()
        await self._acquire(..., sys._getframe().f_back)
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        await self._exit(sys._getframe().f_back, error)

    async def acquire(self, timeout_s: float | EllipsisType | None = ...) -> int:
        """Waits until the lock is acquired, and returns the fencing token. `timeout_s` defaults to the value that the
        lock was created with, and None waits indefinitely.

        Raises `TimeoutError` if others still hold the lock after `timeout_s` (0 does not wait), `LeaseLost` if the
        lease expires during the wait, and `ClientError` if a request fails. The lock is not reentrant: a caller that
        would wait for its own `with` block gets `RuntimeError`, and a second `acquire()` waits for a `release()`."""
        self._reject_nesting()
        return await self._acquire(timeout_s, sys._getframe().f_back, is_block=False)

    async def release(self) -> None:
        """Releases the lock, even if another thread or task acquired it through this object. It does nothing if the
        object does not hold the lock, or if the calling function's own `acquire()` has just failed or been released, as
        in a `finally` clause. If the store is unreachable, other clients can acquire the lock when the lease expires,
        after at most `ttl_s`."""
        await self._release_from(sys._getframe().f_back)

    async def _release_from(self, frame: FrameType | None) -> None:
        hold = self._holds.to_release(frame)
        if hold is None or hold.block is None or hold.is_inherited:
            await self._end(hold)
        else:
            await self._release(hold, is_taken=hold.owner is not current_owner())

    @property
    def key(self) -> bytes:
        """The key that represents this holder. It is deleted on release."""
        hold = self._holds.current()
        return self._last_key if hold is None else hold.key

    @property
    def token(self) -> int:
        """The fencing token, which increases with each new holder. It is 0 while the lock is not held."""
        hold = self._holds.current()
        return 0 if hold is None or hold.is_released else hold.token

    @property
    def is_held(self) -> bool:
        """Whether the lock was acquired, and has been neither released nor lost."""
        hold = self._holds.current()
        return hold is not None and not (hold.is_inherited or hold.is_released or hold.is_lost)

    @property
    def is_lost(self) -> bool:
        """Whether the lock was lost while it was held. A lock that was never acquired is not lost; see `is_held`."""
        hold = self._holds.current()
        return hold is not None and hold.is_lost

    @property
    def held(self) -> Compare:
        """A condition for `txn()` that is true only while this object holds the lock."""
        hold = self._holds.current()
        never = -1  # No key has this revision, whereas 0 would match a missing key.
        return Compare.create_revision(self._name) == never if hold is None else _exists(hold)

    async def wait_lost(self) -> None:
        """Waits until the lock is lost or released, or the client is closed. Raises `RuntimeError` if the lock was
        not acquired."""
        await self._acquired().wait_ended()

    async def sleep(self, seconds: float) -> None:
        """Sleeps while the lock is held. Raises `LeaseLost` as soon as it is lost or released, or the client is
        closed."""
        hold = self._acquired()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await hold.wait_ended()
        if hold.is_lost or hold.is_released:
            raise self._loss()

    def _acquired(self) -> Hold:
        hold = self._holds.current()
        if hold is None or hold.is_inherited:
            raise RuntimeError(f"{to_text(self._name)!r} is not held")
        return hold

    def _reject_nesting(self) -> None:
        if self._holds.count_enclosing() >= self._limit:
            raise RuntimeError(
                f"{to_text(self._name)!r} is held by this object already, and it is not reentrant"
            )

    async def _acquire(
        self, timeout_s: float | EllipsisType | None, frame: FrameType | None, *, is_block: bool = True
    ) -> int:
        hold = Hold(self._client.lease(self._ttl_s), frame if is_block else None)
        hold.frame = frame
        self._holds.add(hold)
        hold.ending = functools.partial(self._shut_down, hold)
        _shutdown.register(hold.ending, self._client)
        try:
            self._require_open(hold)
            await hold.session.__aenter__()
            is_first = await self._join(hold)
            self._on_queued()
            if not is_first and (ahead := await self._ahead(hold)):
                await self._wait(
                    hold, ahead, self._timeout_s if isinstance(timeout_s, EllipsisType) else timeout_s
                )
            self._require_open(hold)
        except BaseException as error:
            is_exiting = _shutdown.is_exiting()
            await self._end(hold)
            if is_exiting and isinstance(error, ClientClosed):
                # Only daemon threads still wait. They should end with the process instead of printing a traceback.
                await asyncio.sleep(2 * _shutdown.TOTAL_WAIT_S)
            raise
        self._holds.grant(hold)
        hold.guard = spawn(self._guard(hold), f"guard of {hold.key!r}")
        return hold.token

    def _require_open(self, hold: Hold) -> None:
        if hold.is_taken or _shutdown.is_closing(self._client):
            raise ClientClosed("the client is closed")

    async def _undo(self, token: int) -> None:
        await self._end(self._holds.with_token(token))

    async def _exit(self, block: FrameType | None, error: object) -> None:
        if await self._end(self._holds.of_block(block)) and error is None:
            raise self._loss()

    def _interrupt(self) -> None:
        """Tells the holder that the lock is lost, but keeps other clients out until the block exits."""
        if hold := self._holds.current():
            hold.wake(is_taken=True)

    async def _shut_down(self, hold: Hold, closer: object) -> None:
        """Ends the hold because `closer`, a thread or task, is closing the client or exiting the process."""
        is_in_use = not hold.is_granted or (hold.block is not None and hold.owner is not closer)
        if hold.loop.is_running() and (is_in_use or hold.is_released):
            hold.wake(is_taken=not hold.is_released)
            await _shutdown.wait_until(lambda: hold.has_left)
        elif hold.loop is asyncio.get_running_loop():
            await self._release(hold, is_taken=hold.block is None)
        else:
            hold.wake(is_taken=True)
            await self._client.lease_revoke(hold.session.id)

    def _loss(self) -> LeaseLost:
        return LeaseLost(
            f"the lease of {to_text(self._name)!r} was lost: another client may have held the lock"
        )

    async def _join(self, hold: Hold) -> bool:
        """Writes the key. Returns True if this client has certainly acquired the lock. False is inconclusive, so the
        caller must check the queue."""
        hold.key = self._last_key = key_of(self._own_prefix, hold.session.id)
        queue = Op.get(
            self._queue_prefix,
            prefix=True,
            sort_target="create",
            sort_order="ascend",
            limit=self._limit,
            keys_only=True,
        )
        hold.token, first = await write_own(self._client, hold.key, self._value, hold.session.id, queue)
        return sum(kv.create_revision < hold.token for kv in first.kvs) < self._limit

    async def _ahead(self, hold: Hold) -> RangeResult | None:
        """Returns the `limit` keys that directly precede the hold in the queue, or None if fewer keys precede it, which
        means that the hold has the lock."""
        older = await first_matching(
            self._client,
            self._queue_prefix,
            self._is_holder_or_waiter,
            count=self._limit,
            sort_order="descend",
            max_create_revision=hold.token - 1,
            keys_only=True,
        )
        return older if len(older.kvs) == self._limit else None

    def _is_holder_or_waiter(self, kv: KeyValue) -> bool:
        return any(is_holder(self._queue_prefix + queue, kv.key, kv.lease) for queue in self._subqueues)

    async def _wait(self, hold: Hold, ahead: RangeResult, timeout_s: float | None) -> None:
        """Waits until the hold has the lock. Raises TimeoutError or LeaseLost."""
        try:
            async with asyncio.timeout(timeout_s):
                await hold.wait_for(self._advance(hold, ahead))
        except TimeoutError:
            raise TimeoutError(f"the lock is still held by another client after {timeout_s:g} s") from None

    async def _advance(self, hold: Hold, ahead: RangeResult | None) -> None:
        """Waits until the hold reaches the front of the queue. A waiter reads the queue again only when a key directly
        before its own is deleted, so the requests for one release do not grow with the number of waiters."""
        while ahead is not None:
            keys = {kv.key for kv in ahead.kvs}
            watched = ahead.kvs[0].key if len(keys) == 1 else self._queue_prefix
            await wait_event(
                self._client, "DELETE", watched, ahead.revision + 1, prefix=len(keys) > 1, among=keys
            )
            ahead = await self._ahead(hold)
        if not (await self._client.txn([_exists(hold)])).succeeded:
            raise LeaseLost("the lease ended while waiting")

    async def _guard(self, hold: Hold) -> None:
        """Marks the hold as lost when its key disappears. The lease then has no keys, and is left to expire."""
        await asyncio.sleep(GUARD_DELAY_S)
        while not hold.session.is_lost:
            try:
                result = await self._client.txn([_exists(hold)])
                if not result.succeeded:
                    hold.session.lost.set()
                    return
                await wait_event(self._client, "DELETE", hold.key, result.revision + 1)
            except ClientClosed:
                return
            except ClientError:
                await asyncio.sleep(GUARD_RETRY_S)

    async def _end(self, hold: Hold | None) -> bool:
        """Releases the lock or leaves the queue, even if the caller is canceled. Returns whether the lock was lost."""
        if hold is None:
            return False
        self._holds.remove(hold)
        return not hold.is_inherited and (await self._release(hold) or hold.is_taken)

    async def _release(self, hold: Hold, *, is_taken: bool = False) -> bool:
        """Wakes the holder and leaves the queue, at most once. Returns whether the store had ended the hold already."""
        if hold.is_released:
            return False
        hold.is_released = True
        hold.wake(is_taken=is_taken)
        return await finish(self._leave(hold))

    async def _leave(self, hold: Hold) -> bool:
        """Deletes the key and revokes the lease. Returns whether the lock was lost. The revocation alone is not
        enough: if the store is unreachable, the revocation gives up sooner than the deletion does, and the key would
        then stay until the lease expires."""
        try:
            if hold.guard is not None:
                hold.guard.cancel()
            return hold.session.is_lost or (hold.token > 0 and await self._delete_key(hold))
        finally:
            await hold.session.__aexit__(None, None, None)
            hold.has_left = True
            if hold.ending is not None:
                _shutdown.unregister(hold.ending)
                hold.ending = None

    async def _delete_key(self, hold: Hold) -> bool:
        """Deletes the key, if the store is reachable. Returns True if the key was certainly already missing, which
        means that the lock had been lost."""
        request = [_exists(hold)], [Op.delete(hold.key)]
        with contextlib.suppress(ClientError, TimeoutError):
            async with asyncio.timeout(self._ttl_s):  # After that, the lease has expired anyway.
                try:
                    return not (await self._client.txn(*request)).succeeded
                except OutcomeUnknown:
                    await until_known(lambda: self._client.txn(*request))
        return False

    @property
    def _remaining_s(self) -> float:
        """The seconds until the lease may expire unless it is renewed, or 0.0 if the lock is not held."""
        hold = self._holds.current()
        return hold.session._expires_at - lease._now() if hold is not None and self.is_held else 0.0


def _exists(hold: Hold) -> Compare:
    return Compare.create_revision(hold.key) == hold.token
