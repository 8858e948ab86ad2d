"""Helpers that keep a canceled task from leaking a resource or losing a value.

Invariant: when an operation ends with a cancellation, its caller holds no resource that the operation acquired, such as
a lock or lease. Cleanup therefore runs in a separate task, which a cancellation of the caller does not interrupt.
"""

import asyncio
import os
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import Any

from kvstore.client.threads.turns import Turn

GRACE_S = 0.5
"""Seconds for which a canceled caller waits for its cleanup. That suffices if the store is reachable. Otherwise the
cleanup continues in the background, so that the caller's time limit still holds."""

_running: set[asyncio.Task[Any]] = set()
"""Keeps tasks alive, because the event loop holds only weak references. In a forked process, this also prevents the
finalization of the parent's tasks."""


def spawn[T](coroutine: Coroutine[Any, Any, T], name: str | None = None) -> asyncio.Task[T]:
    """Starts a task that the caller may abandon. Its exception is not logged if nobody retrieves it."""
    task = asyncio.create_task(coroutine, name=name)
    _running.add(task)
    task.add_done_callback(_forget)
    return task


def _forget(task: asyncio.Task[Any]) -> None:
    _running.discard(task)
    if not task.cancelled():
        task.exception()


def cancel_from_any_thread(task: asyncio.Task[Any]) -> None:
    """Requests the cancellation of a task, unless its event loop is closed."""
    if task.get_loop() is asyncio._get_running_loop():
        task.cancel()
    elif not task.get_loop().is_closed():
        task.get_loop().call_soon_threadsafe(task.cancel)


async def stop(*tasks: asyncio.Task[Any]) -> None:
    """Cancels the tasks, and waits for those that belong to the running event loop."""
    local = []
    for task in tasks:
        if task.get_loop() is asyncio.get_running_loop():
            task.cancel()
            local.append(task)
        else:
            cancel_from_any_thread(task)
    if local:
        await asyncio.wait(local)


async def race[T](*coroutines: Coroutine[Any, Any, T]) -> T:
    """Runs the coroutines concurrently until one ends, and stops the others. Returns its result or raises its
    exception. If several end together, the first in the argument list counts."""
    tasks = [spawn(coroutine) for coroutine in coroutines]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    except asyncio.CancelledError:
        await stop(*tasks)
        raise
    await stop(*tasks)
    return next(task for task in tasks if task in done).result()


async def finish(cleanup: Coroutine[Any, Any, None], wait_s: float | None = None) -> None:
    """Runs the coroutine to its end, even if the caller is canceled meanwhile or stops waiting after `wait_s`."""
    task = spawn(cleanup)
    try:
        await asyncio.wait((task,), timeout=wait_s)
    except asyncio.CancelledError:
        await asyncio.wait((task,), timeout=GRACE_S)
        raise
    if task.done():
        task.result()


async def take[T](operation: Coroutine[Any, Any, T], undo: Callable[[T], Awaitable[object]]) -> T:
    """Runs an operation that acquires something in the store, such as a lease or a queue's value. If the caller is
    canceled, the operation still runs to its end, and `undo` receives the result."""
    task = spawn(operation)

    async def give_back() -> None:
        await undo(await task)

    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.wait((spawn(give_back()),), timeout=GRACE_S)
        raise


class Resumable[T](AsyncIterator[T]):
    """An iterator that tasks can share, and that loses no item if a read is canceled. A bare asynchronous generator
    would end at the first cancellation."""

    def __init__(self, items: AsyncIterator[T]) -> None:
        self._items = items
        self._returned: deque[T] = deque()
        self._reading: asyncio.Task[T] | None = None
        self._reading_pid = 0

    async def __anext__(self) -> T:
        async with Turn(self):
            if self._returned:
                return self._returned.popleft()
            if self._reading is None:
                self._reading, self._reading_pid = spawn(_next(self._items)), os.getpid()
            elif self._reading_pid != os.getpid():
                raise RuntimeError("the parent process is reading this iterator; create one after the fork")
            reading = self._reading
            await asyncio.wait((reading,))
            self._reading = None
            if reading.cancelled():  # by aclose()
                raise StopAsyncIteration
            return reading.result()

    async def put_back(self, item: T) -> None:
        """Makes `item` the next item, because its reader was interrupted."""
        self._returned.appendleft(item)

    async def aclose(self) -> None:
        """Ends the iteration and closes the underlying iterator."""
        if self._reading is not None:
            if self._reading_pid != os.getpid():
                return
            await stop(self._reading)
        close = getattr(self._items, "aclose", None)
        if close is not None:
            await close()

    def __del__(self) -> None:
        if self._reading is not None and self._reading_pid == os.getpid():
            cancel_from_any_thread(self._reading)


async def _next[T](items: AsyncIterator[T]) -> T:
    return await anext(items)
