"""The event loop class of the background loop, and blocking calls that also work while the process exits."""

import asyncio
import contextlib
import socket
import threading
import time
from collections.abc import Callable
from typing import Any


class EventLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock keeps running while a test freezes `time.monotonic()`, as freezegun does. With a frozen
    clock, timeouts would not fire and leases would not be renewed."""

    def time(self) -> float:
        if hasattr(time, "CLOCK_MONOTONIC"):
            return time.clock_gettime(time.CLOCK_MONOTONIC)
        return super().time()

    def start_thread(self, function: Callable[[], object]) -> None:
        _start_daemon(function)

    def resolver(self) -> Callable[..., Any]:
        """Returns the `getaddrinfo()` function that suits the threads of start_thread()."""
        return socket.getaddrinfo


def _start_daemon(function: Callable[[], object]) -> None:
    threading.Thread(target=function, name="kvstore lookup", daemon=True).start()


async def in_thread[T](function: Callable[[], T]) -> T:
    """Calls a blocking function, such as a DNS lookup, on a new thread. This replaces the event loop's executor, which
    rejects all work once the main thread has returned."""
    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()

    def settle(set_outcome: Callable[[Any], None], outcome: object) -> None:
        if not future.done():
            set_outcome(outcome)

    def work() -> None:
        with contextlib.suppress(RuntimeError):  # The loop may have been closed meanwhile.
            try:
                result = function()
            except Exception as error:
                loop.call_soon_threadsafe(settle, future.set_exception, error)
            else:
                loop.call_soon_threadsafe(settle, future.set_result, result)

    try:
        (loop.start_thread if isinstance(loop, EventLoop) else _start_daemon)(work)
    except RuntimeError:  # No thread can start, as during finalization, so the loop has to block.
        return function()
    return await future


async def look_up(host: str, port: int | None, kind: int) -> list[tuple[Any, ...]]:
    """Returns the result of `socket.getaddrinfo()` for a socket type, or raises its error."""
    loop = asyncio.get_running_loop()
    resolve = loop.resolver() if isinstance(loop, EventLoop) else socket.getaddrinfo
    return await in_thread(lambda: list(resolve(host, port, type=kind)))
