"""The event loop class of the background loop."""

from __future__ import annotations

import asyncio
import time


class EventLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock keeps running while a test freezes `time.monotonic()`, as freezegun does. With a frozen
    clock, timeouts would not fire and leases would not be renewed."""

    def time(self) -> float:
        if hasattr(time, "CLOCK_MONOTONIC"):
            return time.clock_gettime(time.CLOCK_MONOTONIC)
        return super().time()
