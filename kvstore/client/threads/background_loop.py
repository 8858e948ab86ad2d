"""The event loop of the synchronous clients. Each process has one, on a separate thread.

The thread starts with the first call and ends with the program. A forked process starts a new one, because threads do
not survive a fork.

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
    """The running loop of this process. Raises ClientClosed when the program is ending."""
    global _loop, _thread
    forks.notice()
    if _has_ended:
        raise ClientClosed("the program is ending, and the client has ended with it")
    if _loop is not None:
        return _loop
    with _lock:
        if _loop is None:
            made: asyncio.AbstractEventLoop
            if greenlets.are_threads():
                made = greenlets.EventLoop()
                greenlets.start_thread(made.run_forever)
            else:
                made = asyncio.new_event_loop()
                _thread = threading.Thread(target=made.run_forever, name="kvstore client", daemon=True)
                _thread.start()
            _loop = made
        return _loop


@atexit.register  # with the import, so that what a program registers itself still reaches the store
def _end() -> None:
    global _has_ended
    _has_ended = True
    if _loop is not None and _thread is not None and _thread.is_alive():
        _loop.call_soon_threadsafe(_loop.stop)
        _thread.join(END_TIMEOUT_S)


_inherited: list[object] = []
"""Loops of the parent process; kept, so that they are not finalized here."""


def _forget() -> None:
    global _loop, _thread, _lock
    _inherited.append(_loop)
    _loop, _thread, _lock = None, None, threading.Lock()


forks.in_child(_forget)


class _Call(Generic[T]):
    """One coroutine on the loop, and the thread that waits for it. concurrent.futures would take two more
    iterations of the loop."""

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
        """Waits for it. Raises what the coroutine raised. Interrupted meanwhile, by Ctrl-C for one, it cancels the
        coroutine and gives it END_TIMEOUT_S to clean up: a lock that is waited for has to leave its queue."""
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
    """Runs it there and waits for its result."""
    try:
        made = _Call(coroutine)
        target = loop()
        if asyncio._get_running_loop() is target:
            raise RuntimeError(
                "a synchronous call from within the client's own event loop would wait for itself"
            )
        target.call_soon_threadsafe(made.start)
    except BaseException:
        coroutine.close()
        raise
    return made.result(target)


def call(function: Callable[..., T], *arguments: Any, **named: Any) -> T:
    """Calls it there: what it makes belongs to that loop."""

    async def made() -> T:
        return function(*arguments, **named)

    return run(made())


def iterate(items: AsyncIterator[T]) -> Iterator[T]:
    """The items one by one. Ends the asynchronous iterator when this one is closed."""
    try:
        while True:
            try:
                yield run(_next(items))
            except StopAsyncIteration:
                return
    finally:
        close = getattr(items, "aclose", None)
        if close is not None:
            with contextlib.suppress(ClientClosed):  # an iterator that is left over when the program ends
                run(close())


async def _next(items: AsyncIterator[T]) -> T:
    return await anext(items)
