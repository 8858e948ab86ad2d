"""Gives up locks and stops jobs when their client is closed or the process exits.

Invariant: a lock is never handed on while the block or function that it protects may still be running elsewhere in this
process. That code is told first. If it does not end in time, its lease is left to expire.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import os
from collections.abc import Callable, Coroutine
from typing import Any

from kvstore.client.threads.cancellation import spawn
from kvstore.client.threads.owners import current_owner

END_WAIT_S = 3.0
"""Seconds for which a function or block is awaited after it was told to end."""
TOTAL_WAIT_S = 4.0
"""The limit in seconds for a whole shutdown, well below the 10 s after which Docker kills a container."""
_POLL_S = 0.01

Ending = Callable[[object], Coroutine[Any, Any, None]]
"""Ends one lock or job from any event loop. The argument is the thread or task that asked for the shutdown."""

_endings: dict[Ending, tuple[int, object]] = {}  # with the process ID and the client
_in_progress: list[tuple[int, object]] = []


def register(ending: Ending, client: object) -> None:
    _endings[ending] = os.getpid(), client


def unregister(ending: Ending) -> None:
    _endings.pop(ending, None)


def is_exiting() -> bool:
    return (os.getpid(), None) in _in_progress


def is_closing(client: object) -> bool:
    return is_exiting() or (os.getpid(), client) in _in_progress


def _endings_of(client: object) -> list[Ending]:
    pid = os.getpid()
    return [end for end, of in _endings.copy().items() if of[0] == pid and client in (None, of[1])]


async def shut_down(client: object) -> None:
    """Ends the locks and jobs that this process has with `client`, or with any client if that is None."""
    if endings := _endings_of(client):
        _in_progress.append(entry := (os.getpid(), client))
        tasks = [spawn(ending(current_owner())) for ending in endings]
        try:
            await asyncio.wait(tasks, timeout=TOTAL_WAIT_S)
        finally:
            _in_progress.remove(entry)
            for ending, task in zip(endings, tasks, strict=True):
                unregister(ending)
                task.cancel()


@atexit.register
def at_exit(run: Callable[[Coroutine[Any, Any, None]], None] = asyncio.run) -> None:
    """Ends all locks and jobs of this process. `run` provides the event loop."""
    if _endings_of(None):
        run(shut_down(None))


async def wait_until(has_ended: Callable[[], bool]) -> bool:
    """Returns whether the condition became true within END_WAIT_S. It polls, because the awaited code may belong to
    another event loop."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(END_WAIT_S):
            while not has_ended():  # noqa: ASYNC110
                await asyncio.sleep(_POLL_S)
    return has_ended()


def call_on(loop: asyncio.AbstractEventLoop, function: Callable[[], object]) -> None:
    """Calls the function on `loop`: immediately if that is the running loop, and never if it is closed."""
    if loop is asyncio._get_running_loop():
        function()
    else:
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(function)
