"""Finds and removes the first waiting value of a queue, for both get() and claim()."""

import asyncio
import contextlib
import re
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from itertools import islice
from typing import Any

from kvstore.client.arguments import to_bytes
from kvstore.client.compare import Compare, Op
from kvstore.client.recipes._queue_keys import QueueKeys
from kvstore.client.recipes._receipts import apply_once, time_limit
from kvstore.client.recipes.own_keys import first_matching, wait_event
from kvstore.client.results import KeyValue
from kvstore.client.rpc.update import conflict_backoff
from kvstore.client.threads.cancellation import take
from kvstore.client.threads.turns import Turn
from kvstore.client.values import ValueClient

BATCH_MIN, BATCH_MAX = 100, 10_000
"""The bounds on the number of keys that a consumer reads ahead."""
SHORT_BACKLOG = 8
"""The number of values up to which a consumer reads no keys ahead, because that takes one more request."""
SORTS_PER_BACKLOG = 20
"""A consumer reads this fraction of the backlog ahead, so that the cost per value does not grow with the backlog."""
PROBE_SIZE = 16
"""The number of keys among which a consumer first looks for one that no other consumer has taken."""


class Backlog:
    """The base class of the queues: the values that wait for a consumer."""

    # The key after the prefix: a time in nanoseconds, as in Go, and an optional suffix.
    _key_pattern = re.compile(rb"\d{19}(-[0-9a-f]{8})?")

    def __init__(self, client: ValueClient, name: str | bytes) -> None:
        self._client = client
        self._keys = QueueKeys(to_bytes(name))
        self._prefix = self._keys.values
        self._oldest: deque[KeyValue] = deque()  # without values; other consumers may have removed some
        # The number of keys at the last listing. Until the first, assume a long queue, so that it is sorted only once.
        self._backlog = SHORT_BACKLOG + 1

    @staticmethod
    def _deadline(timeout_s: float | None) -> float | None:
        return None if timeout_s is None else asyncio.get_running_loop().time() + timeout_s

    async def _take[T](
        self,
        deadline: float | None,
        remove: Callable[[KeyValue], Coroutine[Any, Any, T | None]],
        undo: Callable[[T | None], Awaitable[None]],
    ) -> T:
        """Passes the first key to `remove` until that returns a result. The consumers of one client take turns, so that
        a new value wakes only one of them. A consumer whose deadline passes before its turn still checks the queue."""
        turn, backoff, has_lost_race = Turn((self._client, "queue", self._prefix)), conflict_backoff(), False
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(deadline):
                    await turn.wait()
            while True:
                first, revision = await self._first()
                if first is None:
                    await self._wait_for_value(revision, deadline)
                    continue
                async with time_limit(self._client):
                    if (removed := await take(remove(first), undo)) is not None:
                        return removed
                await asyncio.sleep(backoff.next_s() if has_lost_race else 0)  # Another consumer was faster.
                has_lost_race = True
        finally:
            turn.end()

    async def _first(self) -> tuple[KeyValue | None, int]:
        """Returns the first key with its value, or None and the revision at which the queue was empty. The value is
        read before the removal, whose response may be lost.

        Finding the oldest key makes the store sort the whole queue, so the following keys are kept for the next calls.
        A later value cannot overtake them."""
        first = await self._first_read_ahead()
        while first is None:
            is_short = self._backlog <= SHORT_BACKLOG
            count = 1 if is_short else min(max(BATCH_MIN, self._backlog // SORTS_PER_BACKLOG), BATCH_MAX)
            result = await first_matching(
                self._client, self._prefix, self._is_own, count=count, keys_only=not is_short
            )
            self._backlog = result.count
            if is_short or not result.kvs:
                return next(iter(result.kvs), None), result.revision
            self._oldest = deque(result.kvs)
            first = next(iter((await self._client.get(result.kvs[0].key)).kvs), None)
            first = first or await self._first_read_ahead()
        return first, 0

    async def _first_read_ahead(self) -> KeyValue | None:
        """Returns the oldest of the keys read ahead that still exists, with its value. That usually takes one request.
        The reads are not combined, because canceling a read-only transaction crashes etcd 3.5.1."""
        while keys := [to_bytes(kv.key) for kv in islice(self._oldest, PROBE_SIZE)]:
            for lowest in (await self._client.get(min(keys), range_end=max(keys) + b"\0", limit=1)).kvs:
                while self._oldest and (key := to_bytes(self._oldest[0].key)) in keys:
                    if key == lowest.key:
                        return lowest
                    if key > to_bytes(lowest.key):  # The producers' clocks differ.
                        break
                    self._oldest.popleft()
            await self._drop_removed()  # A removal that fails would cost a write.
            if self._oldest and (found := (await self._client.get(self._oldest[0].key)).kvs):
                return found[0]
        return None

    async def _drop_removed(self) -> None:
        """Forgets the leading keys that other consumers have removed, at a cost that follows their number."""
        size = PROBE_SIZE
        while keys := [to_bytes(kv.key) for kv in islice(self._oldest, size)]:
            found = await self._client.get(
                min(keys), range_end=max(keys) + b"\0", limit=2 * len(keys), keys_only=True
            )
            if found.more:  # The producers' clocks differ, so that many later keys lie among these.
                self._oldest.clear()
                return
            present, probed = {to_bytes(kv.key) for kv in found.kvs}, set(keys)
            while self._oldest and (key := to_bytes(self._oldest[0].key)) in probed:
                if key in present:
                    return
                self._oldest.popleft()
            size *= 4

    async def _wait_for_value(self, revision: int, deadline: float | None) -> None:
        if deadline is not None and deadline <= asyncio.get_running_loop().time():
            raise TimeoutError("the queue is empty")
        async with asyncio.timeout_at(deadline):
            await wait_event(self._client, "PUT", self._prefix, revision + 1, prefix=True)

    async def _write(self, compare: Sequence[Compare], ops: Sequence[Op], *, insist: bool = False) -> bool:
        return await apply_once(self._client, self._keys.receipts, compare, ops, insist=insist)

    async def _remove(self, kv: KeyValue, compare: Sequence[Compare] = (), ops: Sequence[Op] = ()) -> bool:
        """Deletes the key and applies `ops`, if the key is unchanged and `compare` is true. Returns whether it did."""
        is_same = Compare.mod_revision(kv.key) == kv.mod_revision
        is_removed = await self._write([is_same, *compare], [Op.delete(kv.key), *ops])
        if is_removed and self._oldest and self._oldest[0].key == kv.key:
            self._oldest.popleft()
        return is_removed

    def _is_own(self, kv: KeyValue) -> bool:
        return self._key_pattern.fullmatch(to_bytes(kv.key), len(self._prefix)) is not None
