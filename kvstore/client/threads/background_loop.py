"""The event loop of the synchronous clients. Each process has one, on a separate thread.

The thread starts with the first call and stops at process exit. A forked process starts a new thread, because threads
do not survive a fork.

Each call switches threads twice: the calling thread wakes the loop, and the end of the coroutine wakes the calling
thread.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Any, Generic, TypeVar

from kvstore.client.errors import ClientClosed
from kvstore.client.threads import forks, greenlets

T = TypeVar("T")

END_TIMEOUT_S = 1.0

_lock = threading.Lock()
_loop: asyncio.AbstractEventLoop | None = None
_thread: threading.Thread | None = None
_has_ended = False


def loop() -> asyncio.AbstractEventLoop:
    """Returns this process's background loop, starting it if necessary. Raises ClientClosed during process exit."""
    global _loop, _thread
    forks.notice()
    if _has_ended:
        raise ClientClosed("the client is closed because the process is exiting")
    if _loop is not None:
        return _loop
    with _lock:
        if _loop is None:
            new_loop: asyncio.AbstractEventLoop
            if greenlets.are_threads():
                new_loop = greenlets.EventLoop()
                greenlets.start_thread(new_loop.run_forever)
            else:
                new_loop = asyncio.new_event_loop()
                _thread = threading.Thread(target=new_loop.run_forever, name="kvstore client", daemon=True)
                _thread.start()
            _loop = new_loop
        return _loop


@atexit.register  # Registered at import, so that the application's exit handlers run first and can use the client.
def _end() -> None:
    global _has_ended
    _has_ended = True
    if _loop is not None and _thread is not None and _thread.is_alive():
        _loop.call_soon_threadsafe(_loop.stop)
        _thread.join(END_TIMEOUT_S)


_inherited: list[object] = []
"""The parent process's loops. They stay referenced so that this process does not finalize them."""


def _forget() -> None:
    global _loop, _thread, _lock
    _inherited.append(_loop)
    _loop, _thread, _lock = None, None, threading.Lock()


forks.in_child(_forget)


class _Call(Generic[T]):
    """One coroutine on the loop, and the thread that waits for it. This class replaces concurrent.futures, which would
    take two more iterations of the loop per call."""

    __slots__ = ("_coroutine", "_done", "_error", "_result", "_task")

    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        self._coroutine = coroutine
        self._done: threading.Lock | greenlets.Signal
        if greenlets.are_threads():
            self._done = greenlets.Signal()
        else:
            self._done = threading.Lock()
            self._done.acquire()
        self._task: asyncio.Task[None] | None = None
        self._result: T
        self._error: BaseException | None = None

    def start(self) -> None:
        self._task = asyncio.get_running_loop().create_task(self._run())

    async def _run(self) -> None:
        try:
            self._result = await self._coroutine
        except BaseException as error:
            self._error = error
        self._done.release()

    def result(self, loop: asyncio.AbstractEventLoop) -> T:
        """Waits for the coroutine, and returns its result or raises its exception. If the wait is interrupted, for
        example by Ctrl-C, the coroutine is canceled and gets END_TIMEOUT_S to clean up, so that a lock waiter can leave
        its queue."""
        try:
            self._done.acquire()
        except BaseException:
            loop.call_soon_threadsafe(self._cancel)
            self._done.acquire(timeout=END_TIMEOUT_S)
            raise
        error, self._error = self._error, None
        if error is None:
            return self._result
        try:
            raise error
        finally:
            del error  # its traceback holds this frame

    def _cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs the coroutine on the background loop and returns its result."""
    try:
        pending = _Call(coroutine)
        target = loop()
        if asyncio._get_running_loop() is target:
            raise RuntimeError(
                "a synchronous call from within the client's own event loop would wait for itself"
            )
        target.call_soon_threadsafe(pending.start)
    except BaseException:
        coroutine.close()
        raise
    return pending.result(target)


def call(function: Callable[..., T], *arguments: Any, **named: Any) -> T:
    """Calls the function on the background loop, so that the objects it creates belong to that loop."""

    async def made() -> T:
        return function(*arguments, **named)

    return run(made())


def iterate(items: AsyncIterator[T]) -> Iterator[T]:
    """Yields the items of an asynchronous iterator, and closes that iterator when this generator is closed."""
    try:
        while True:
            try:
                yield run(_next(items))
            except StopAsyncIteration:
                return
    finally:
        close = getattr(items, "aclose", None)
        if close is not None:
            with contextlib.suppress(ClientClosed):  # The iterator may be finalized during process exit.
                run(close())


async def _next(items: AsyncIterator[T]) -> T:
    return await anext(items)
