"""Queues with any number of producers and consumers. Each value is delivered to one consumer."""

from __future__ import annotations

import asyncio
import re
import secrets
import time

from kvstore.client.arguments import to_bytes
from kvstore.client.compare import Compare, Op
from kvstore.client.errors import OutcomeUnknown
from kvstore.client.recipes.own_keys import first_own, wait_event
from kvstore.client.requests import SortTarget
from kvstore.client.results import KeyValue
from kvstore.client.values import ValueClient

PRIORITY_MAX = 65535


class Queue:
    """A first-in, first-out queue. It is compatible with Go's `recipe.Queue` of the same name.

    `get()` removes the value from the queue, so the value is lost if the consumer then crashes or if `get()` raises
    `OutcomeUnknown`. If that is unacceptable, store the work in progress in a key and protect it with a lock."""

    _order: SortTarget = "create"
    _own = re.compile(rb"\d{19}(-[0-9a-f]{8})?")  # the key after the prefix: a time in nanoseconds, as in Go

    def __init__(self, client: ValueClient, name: str | bytes) -> None:
        self._client = client
        self._prefix = to_bytes(name) + b"/"

    async def put(self, value: str | bytes) -> None:
        """Adds a value at the end."""
        await self._add(self._prefix, value)

    async def get(self, timeout_s: float | None = None) -> bytes:
        """Removes and returns the first value, waiting if the queue is empty. Raises `TimeoutError` after `timeout_s`
        (0 does not wait)."""
        clock = time.monotonic
        deadline = None if timeout_s is None else clock() + timeout_s
        while True:
            result = await first_own(self._client, self._prefix, self._is_own, sort_target=self._order)
            if not result.kvs:
                left_s = None if deadline is None else deadline - clock()
                if left_s is not None and left_s <= 0:
                    raise TimeoutError("the queue is empty")
                async with asyncio.timeout(left_s):
                    await wait_event(self._client, "PUT", self._prefix, result.revision + 1, prefix=True)
                continue
            first = result.kvs[0]
            is_there = Compare.mod_revision(first.key) == first.mod_revision
            if (await self._client.txn([is_there], [Op.delete(first.key)])).succeeded:
                return first.value

    async def size(self) -> int:
        """Returns the number of values in the queue."""
        pages = self._client.pages(self._prefix, page_size=10_000, keys_only=True)
        return sum([sum(map(self._is_own, page)) async for page in pages])

    def _is_own(self, kv: KeyValue) -> bool:
        return self._own.fullmatch(to_bytes(kv.key), len(self._prefix)) is not None

    async def _add(self, prefix: bytes, value: str | bytes) -> None:
        """Adds the value with a unique key, so that a retry does not add it twice."""
        key = prefix + b"%016d-%s" % (time.time_ns(), secrets.token_hex(4).encode())
        while True:
            try:
                await self._client.txn([Compare.version(key) == 0], [Op.put(key, value)])
                return
            except OutcomeUnknown:
                # The value may have been written and already consumed, so a retry could deliver it twice.
                if (await self._client.get(key)).kvs:
                    return
                raise


class PriorityQueue(Queue):
    """A queue that delivers the value with the lowest priority number first. Values with the same priority are
    delivered in the order in which they were added. It is compatible with Go's `recipe.PriorityQueue` of the same
    name."""

    _order = "key"
    _own = re.compile(rb"\d{5,}/\d{16,}(-[0-9a-f]{8})?")

    async def put(self, value: str | bytes, priority: int = 0) -> None:
        """Adds a value. `priority` ranges from 0 to 65535."""
        if not 0 <= priority <= PRIORITY_MAX:
            raise ValueError(f"a priority is from 0 to {PRIORITY_MAX}, not {priority}")
        await self._add(self._prefix + b"%05d/" % priority, value)
