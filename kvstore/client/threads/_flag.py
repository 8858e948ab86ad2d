"""An event that is not tied to one thread or event loop."""

import asyncio

from kvstore.client.threads._shutdown import call_on


class Flag:
    """An event that any thread can set, and that tasks of any event loop can await. It cannot be cleared."""

    def __init__(self) -> None:
        self.is_set = False
        self._waiters: list[tuple[asyncio.AbstractEventLoop, asyncio.Event]] = []

    def set(self) -> None:
        self.is_set = True
        for loop, event in self._waiters.copy():
            call_on(loop, event.set)

    async def wait(self) -> None:
        event = asyncio.Event()
        waiter = asyncio.get_running_loop(), event
        self._waiters.append(waiter)
        try:
            if not self.is_set:
                await event.wait()
        finally:
            self._waiters.remove(waiter)
