"""Acknowledged delivery: the life of one claimed value. _consumer.py returns abandoned values."""

import asyncio
import functools
import logging
import os
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Self

from kvstore.client.arguments import to_text
from kvstore.client.compare import Compare, Op
from kvstore.client.errors import (
    ClientClosed,
    ClientError,
    LeaseLost,
    LeaseNotFound,
    OutcomeUnknown,
    PermissionDenied,
)
from kvstore.client.recipes._backlog import Backlog
from kvstore.client.recipes._consumer import RETRY_S, Consumer
from kvstore.client.recipes._queue_keys import FAILURES_MAX, failures_of, new_name
from kvstore.client.recipes._receipts import REFUSALS, time_limit
from kvstore.client.recipes.lock import ReadLock
from kvstore.client.results import KeyValue
from kvstore.client.rpc._hints import WarnsIfUnused
from kvstore.client.threads.cancellation import GRACE_S, finish, spawn
from kvstore.client.threads.pickling import ProcessBound
from kvstore.shared.lock_keys import key_of

DELAY_MAX_S = 300
"""The longest delay in seconds before a value is delivered again."""
_USAGE = "use `with queue.claim() as job:` (or `async with`)"

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class _Claimed:
    """A value under `claimed/`, and the lock that keeps it there."""

    key: bytes
    value: bytes
    lock: ReadLock


class Claim(ProcessBound, WarnsIfUnused):
    """A value that no other consumer gets during an `async with` block. `Queue.claim()` creates it.

    - A normal exit acknowledges the value, which removes it for good. If the value has already been returned to the
      queue, the exit raises `LeaseLost`.
    - After an exception, the value returns to the end of the queue in 2, 4, 8 … seconds, up to 5 minutes.
    - If the process dies, is suspended or cannot reach the store, the value returns after `ttl_s`.
    - After a cancellation or Ctrl-C, the value returns immediately, and the attempt does not count.

    The block can therefore run more than once for a value. Only what `commit()` writes takes effect exactly once.
    Exiting a block that a forked process has inherited has no effect."""

    def __init__(self, queue: Backlog, timeout_s: float | None, ttl_s: float, max_attempts: int) -> None:
        if not 1 <= max_attempts <= FAILURES_MAX:
            raise ValueError(f"max_attempts is from 1 to {FAILURES_MAX}, not {max_attempts}")
        if not ttl_s > 0:
            raise ValueError(f"ttl_s is a positive number of seconds, not {ttl_s}")
        self._queue, self._client, self._keys = queue, queue._client, queue._keys
        self._timeout_s, self._ttl_s, self._max_attempts = timeout_s, ttl_s, max_attempts
        self._pid = 0
        self._entered: _Claimed | None = None
        self._has_committed: bool | None = None  # None until commit() is called
        self._is_in_doubt = False  # whether an earlier commit() may have been applied
        self._unused_warning = f"nothing was claimed: {_USAGE}"

    @property
    def value(self) -> bytes:
        """The value that was added to the queue."""
        return self._claimed.value

    @property
    def attempt(self) -> int:
        """The number of this delivery, from 1."""
        return failures_of(self._claimed.key) + 1

    @property
    def held(self) -> Compare:
        """A condition for `txn()` that is true until the value is acknowledged or returned."""
        return Compare.version(self._claimed.key) > 0

    @property
    def is_lost(self) -> bool:
        """Whether another consumer may have received the value. `commit()` still succeeds until it is returned."""
        return not self._has_committed and self._claimed.lock.is_lost

    @property
    def _claimed(self) -> _Claimed:
        if self._entered is None:
            raise RuntimeError(f"nothing has been claimed yet: {_USAGE}")
        return self._entered

    async def commit(self, compare: Sequence[Compare] = (), success: Sequence[Op] = ()) -> bool:
        """Acknowledges the value and applies `success` in one transaction, if the claim is held and `compare` is true.
        Returns whether it did. If not, exiting the block counts as a failed attempt. Raises `OutcomeUnknown` if the
        store does not respond for five times the client's `timeout_s`."""
        if self._has_committed:
            raise RuntimeError("the value is acknowledged already: call commit() once, with all operations")
        conditions, ops = [self.held, *compare], [Op.delete(self._claimed.key), *success]
        self._has_committed = False
        try:
            async with time_limit(self._client):
                self._has_committed = await self._queue._write(conditions, ops, insist=True)
        except OutcomeUnknown, asyncio.CancelledError:
            self._is_in_doubt = True
            raise
        if self._is_in_doubt and not self._has_committed:
            raise OutcomeUnknown("this commit() had no effect, but the earlier one may have been applied")
        return self._has_committed

    async def __aenter__(self) -> Self:
        if self._pid:
            raise RuntimeError("a claim serves one block: call claim() again")
        self._pid, self._unused_warning = os.getpid(), ""
        deadline = self._queue._deadline(self._timeout_s)
        self._consumer = Consumer.joined(self._client, self._keys, self._ttl_s)
        try:
            await self._consumer.prepare()
            while self._entered is None:
                taken = await self._queue._take(deadline, self._take, self._undo_take)
                self._entered = taken if isinstance(taken, _Claimed) else None
        except BaseException as error:
            self._consumer.leave()
            if isinstance(error, REFUSALS):
                error.advice = self._advice(error)
            raise
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        if self._pid != os.getpid():
            return
        if error is None and self._has_committed is None:
            await finish(self._acknowledge())
            return
        self._consumer.leave()
        if not self._has_committed:
            has_failed = error is None or isinstance(error, Exception)
            wait_s = (
                GRACE_S
                if isinstance(error, asyncio.CancelledError)
                else self._client.caller.settings.timeout_s
            )
            await finish(self._fail() if has_failed else self._undo_take(self._claimed), wait_s)

    def _advice(self, refusal: ClientError) -> str:
        need = f"claim() stores the values in progress under {to_text(self._keys.aside)!r}"
        if isinstance(refusal, PermissionDenied):
            prefixes = f"{to_text(self._keys.values)!r} and {to_text(self._keys.aside)!r}"
            return f"{need}: grant readwrite on {prefixes} with `kvctl role grant-permission --prefix`, or use get()"
        return f"{need}, and the store does not accept that write: make room, raise the limit, or use get()"

    async def _take(self, waiting: KeyValue) -> _Claimed | bytes | None:
        """Claims a value, or moves it to `failed/` and returns its key there. None means that it was not moved."""
        name = self._keys.name_of(waiting)
        if failures_of(name) >= self._max_attempts:
            key = self._failed_key(name)
            if not await self._queue._remove(waiting, [], [Op.put(key, waiting.value)]):
                return None
            _log_spent(failures_of(name), key)
            return key
        lock = await self._consumer.lock()
        claimed = _Claimed(self._keys.claim_key(lock.key, waiting), waiting.value, lock)
        try:
            is_moved = await self._queue._remove(waiting, [lock.held], [Op.put(claimed.key, claimed.value)])
        except ClientError as error:
            if not error.definite:
                spawn(self._undo_take(claimed))
            raise
        return claimed if is_moved else None

    async def _undo_take(self, taken: _Claimed | bytes | None) -> None:
        if isinstance(taken, _Claimed):
            await _persist(functools.partial(self._consumer.give_back, taken.key, taken.value, 0), taken.lock)

    async def _acknowledge(self) -> None:
        try:
            is_acknowledged = await self.commit()
        except ClientError:  # The work is done, so it should not be repeated after the outage.
            remove = functools.partial(
                self._queue._write, [self.held], [Op.delete(self._claimed.key)], insist=True
            )
            spawn(_persist(remove, self._claimed.lock))
            raise
        finally:
            self._consumer.leave()
        if not is_acknowledged:
            raise LeaseLost(
                f"the claim on a value of {to_text(self._keys.values)!r} was lost, so another consumer may receive "
                "it: raise ttl_s if this process pauses for that long, and store results with commit()"
            )

    async def _fail(self) -> None:
        await _persist(
            self._retire if self.attempt >= self._max_attempts else self._delay, self._claimed.lock
        )

    async def _retire(self) -> None:
        key = self._failed_key(self._keys.claimed_name(self._claimed.key))
        if await self._consumer.move(self._claimed.key, key, self.value):
            _log_spent(self.attempt, key)

    async def _delay(self) -> None:
        """Hands the claim to a consumer that does not exist, and whose lease ends after the delay. Exceptions and
        crashes therefore share one path."""
        lease = await self._client.lease_grant(min(2**self.attempt, DELAY_MAX_S))
        claim_key, consumer_key = self._claimed.key, key_of(self._keys.consumers, lease.id)
        target = self._keys.transferred(claim_key, consumer_key)
        try:
            await self._consumer.move(claim_key, target, self.value, Op.put(consumer_key, lease=lease.id))
        except LeaseNotFound:  # The delay has already passed.
            await self._consumer.give_back(claim_key, self.value, 1)

    def _failed_key(self, name: bytes) -> bytes:
        return self._keys.failed_name + b"/" + new_name(name)


async def _persist(settle: Callable[[], Awaitable[object]], lock: ReadLock) -> None:
    """Retries a write that ends a claim. While the lock is held, no other consumer would return the value."""
    while True:
        try:
            await settle()
            return
        except ClientError as error:
            if isinstance(error, ClientClosed) or not lock.is_held:
                return
        await asyncio.sleep(RETRY_S)


def _log_spent(failures: int, key: bytes) -> None:
    log.error(
        "a value has used up its %d attempts, and was moved to %r; see Queue.failed()", failures, to_text(key)
    )
