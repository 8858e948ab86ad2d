"""Local queues in which the tasks of one event loop take turns, instead of competing with each other at the store."""

import asyncio
from collections.abc import Hashable
from itertools import takewhile
from typing import Self

_queues: dict[tuple[asyncio.AbstractEventLoop, Hashable], dict[Turn, None]] = {}
"""The queues that are not empty, each in the order of arrival. Unlike an asyncio.Lock in a long-lived object, a queue
is tied neither to the first event loop that used it nor to the parent of a forked process."""


class Turn:
    """A place in the queue for `subject`. `async with Turn(subject)` runs its block while no other task on this event
    loop runs a block for the same subject."""

    def __init__(self, subject: Hashable) -> None:
        self._key = asyncio.get_running_loop(), subject
        self._queue: dict[Turn, None] = {}
        self._waiter: asyncio.Future[None] | None = None
        self._is_admitted = False

    async def __aenter__(self) -> Self:
        await self.wait()
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        self.end()

    async def wait(self) -> None:
        """Joins the queue, and waits until all earlier turns have ended."""
        self._queue = _queues.setdefault(self._key, {})
        self._queue[self] = None
        if len(self._queue) > 1:
            self._waiter = asyncio.get_running_loop().create_future()
            try:
                await self._waiter
            except asyncio.CancelledError:
                self.end()
                raise

    def end(self) -> None:
        """Leaves the queue. It is safe to call this method more than once."""
        if self not in self._queue:
            return
        del self._queue[self]
        if self._queue:
            next(iter(self._queue))._wake()
        else:
            del _queues[self._key]

    def end_all(self) -> None:
        """Dissolves the queue, so that all waiting tasks continue."""
        for turn in list(self._queue):
            turn._wake()
            turn.end()

    def admit_all(self) -> None:
        """Lets all waiting tasks continue. Each keeps its place until its turn ends, so no newcomer overtakes it."""
        latest = list(takewhile(lambda turn: not turn._is_admitted, reversed(self._queue)))
        for turn in reversed(latest):
            turn._is_admitted = True
            turn._wake()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)
