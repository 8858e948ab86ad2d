"""SIGINT and SIGTERM as an asyncio event, for commands that run until they are stopped."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import sys
from collections.abc import AsyncIterator, Coroutine
from typing import Any

SIGNALS = (signal.SIGINT, signal.SIGTERM)


class Stop(asyncio.Event):
    """An event that the first signal sets. `received` holds that signal."""

    received: signal.Signals | None = None

    def receive(self, number: signal.Signals) -> None:
        self.received = self.received or number
        self.set()


@contextlib.asynccontextmanager
async def stopping() -> AsyncIterator[Stop]:
    """Yields an event that SIGINT or SIGTERM sets. The signal handlers are removed when the block ends."""
    loop, stop = asyncio.get_running_loop(), Stop()

    def handle(number: int, frame: object) -> None:
        loop.call_soon_threadsafe(stop.receive, signal.Signals(number))

    with contextlib.ExitStack() as handlers:
        for number in SIGNALS:
            if sys.platform == "win32":  # Its event loops have no add_signal_handler().
                handlers.callback(signal.signal, number, signal.signal(number, handle))
            else:
                loop.add_signal_handler(number, stop.receive, number)
                handlers.callback(loop.remove_signal_handler, number)
        yield stop


async def until_any(task: asyncio.Task[Any] | Coroutine[Any, Any, Any], *events: asyncio.Event) -> bool:
    """Runs the task until it finishes or one of the events is set. Returns whether the task finished, and propagates
    its exception."""
    main = asyncio.ensure_future(task)
    others = [asyncio.ensure_future(event.wait()) for event in events]
    try:
        await asyncio.wait((main, *others), return_when=asyncio.FIRST_COMPLETED)
        if not main.done():
            return False
        main.result()
        return True
    finally:
        for each in (main, *others):
            each.cancel()
        await asyncio.gather(main, *others, return_exceptions=True)
