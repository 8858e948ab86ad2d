"""Gives up locks and stops jobs when their client is closed or the process exits.

Invariant: a lock is never handed on while the block or function that it protects may still be running elsewhere in this
process. That code is told first. If it does not end in time, its lease is left to expire.
"""

import asyncio
import atexit
import contextlib
import os
import sys
import threading
from collections.abc import Callable, Coroutine, Hashable, Sequence
from types import FrameType
from typing import Any, NamedTuple

from kvstore.client.threads.cancellation import spawn

END_WAIT_S = 3.0
"""Seconds for which a function or block is awaited after it was told to end."""
TOTAL_WAIT_S = 4.0
"""The limit in seconds for a whole shutdown, well below the 10 s after which Docker kills a container."""
_POLL_S = 0.01
LOOP_THREAD_NAME = "kvstore client"


class Closer(NamedTuple):
    """The code that waits for a shutdown: its call stack, and whether the process has no other thread."""

    stack: Sequence[FrameType] = ()
    is_alone: bool = False

    def may_run_beside(self, block: FrameType | None) -> bool:
        """Returns whether the `with` block in this frame can be running during the shutdown."""
        return not self.is_alone and block not in self.stack


Ending = Callable[[Closer], Coroutine[Any, Any, None]]
"""Ends one lock or job from any event loop."""

_endings: dict[Hashable, tuple[Ending, int, object]] = {}  # with the process ID and the client
_in_progress: list[tuple[int, object]] = []


def register(ending: Ending, client: object, *, key: Hashable = None) -> None:
    """Runs `ending` at the shutdown of `client`. `key` identifies the registration, and defaults to the ending."""
    _endings[key or ending] = ending, os.getpid(), client


def unregister(key: Hashable) -> None:
    _endings.pop(key, None)


def is_registered(key: Hashable) -> bool:
    return key in _endings


def is_exiting() -> bool:
    return (os.getpid(), None) in _in_progress


def is_closing(client: object) -> bool:
    return is_exiting() or (os.getpid(), client) in _in_progress


def _endings_of(client: object) -> dict[Hashable, Ending]:
    return {
        key: ending
        for key, (ending, pid, owner) in _endings.copy().items()
        if pid == os.getpid() and client in (None, owner)
    }


async def shut_down(client: object, closer: Closer) -> None:
    """Ends the locks and jobs that this process has with `client`, or with any client if that is None."""
    if endings := _endings_of(client):
        _in_progress.append(entry := (os.getpid(), client))
        tasks = [spawn(ending(closer)) for ending in endings.values()]
        try:
            await asyncio.wait(tasks, timeout=TOTAL_WAIT_S)
        finally:
            _in_progress.remove(entry)
            for key, task in zip(endings, tasks, strict=True):
                unregister(key)
                task.cancel()


@atexit.register
def at_exit(run: Callable[[Coroutine[Any, Any, None]], None] = asyncio.run) -> None:
    """Ends all locks and jobs of this process. `run` provides the event loop."""
    if _endings_of(None):
        threads = [thread for thread in threading.enumerate() if thread.name != LOOP_THREAD_NAME]
        may_have_greenlets = "gevent" in sys.modules
        run(shut_down(None, Closer(is_alone=len(threads) == 1 and not may_have_greenlets)))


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
