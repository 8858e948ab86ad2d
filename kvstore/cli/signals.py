"""Handles the signals that stop kvctl. stopping() turns them into an asyncio event, for commands that run until they
are stopped. interruptible() turns them into an exception, for commands that must clean up."""

import asyncio
import contextlib
import signal
import sys
import threading
from collections.abc import AsyncIterator, Coroutine, Iterator
from typing import Any

from kvstore.cli.failures import CommandFailed

SIGNALS = (signal.SIGINT, signal.SIGTERM)


@contextlib.contextmanager
def interruptible() -> Iterator[None]:
    """Makes SIGINT, SIGTERM and SIGHUP unwind the block, so that it removes its temporary files, and then raises
    CommandFailed with the status 128 + signal. A signal that is ignored, as SIGHUP is under nohup, stays ignored."""
    received: list[int] = []

    def handle(number: int, frame: object) -> None:
        received.append(number)
        # A repeated signal must not interrupt the cleanup, which runs while an exception is being handled.
        if len(received) == 1 or sys.exception() is None:
            raise KeyboardInterrupt

    numbers = SIGNALS if sys.platform == "win32" else (*SIGNALS, signal.SIGHUP)
    try:
        with contextlib.ExitStack() as handlers:
            for number in numbers if threading.current_thread() is threading.main_thread() else ():
                if signal.getsignal(number) is not signal.SIG_IGN:
                    handlers.callback(signal.signal, number, signal.signal(number, handle))
            yield
    except BaseException:  # Imports and extension modules can turn the interrupt into any other exception.
        if received:
            raise CommandFailed(None, 128 + received[0]) from None
        raise


class Stop(asyncio.Event):
    """An event that the first signal sets. `received` holds that signal, and a second one sets `repeated`."""

    def __init__(self) -> None:
        super().__init__()
        self.received: signal.Signals | None = None
        self.repeated = asyncio.Event()

    def receive(self, number: signal.Signals) -> None:
        if self.received:
            self.repeated.set()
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
    event_waiters = [asyncio.ensure_future(event.wait()) for event in events]
    try:
        await asyncio.wait((main, *event_waiters), return_when=asyncio.FIRST_COMPLETED)
        if not main.done():
            return False
        main.result()
        return True
    finally:
        for pending in (main, *event_waiters):
            pending.cancel()
        await asyncio.gather(main, *event_waiters, return_exceptions=True)
