"""Waits for a condition that another task, thread or process makes true."""

import asyncio
import inspect
import time
from collections.abc import Callable
from typing import Any

TIMEOUT_S = 20.0
POLL_INTERVAL_S = 0.01

Description = str | Callable[[], str]
"""What is awaited, for the error message. A function is called after the timeout, so it can report the last state."""


def wait_for[T](condition: Callable[[], T | None], what: Description = "", timeout_s: float = TIMEOUT_S) -> T:
    """Calls the condition until it returns a true value, and returns that value. Raises AssertionError on timeout."""
    deadline = time.monotonic() + timeout_s
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise _timeout_error(what, timeout_s)
        time.sleep(POLL_INTERVAL_S)
    return value


async def until(condition: Callable[[], Any], what: Description = "", timeout_s: float = TIMEOUT_S) -> Any:
    """Waits like wait_for(), without blocking the event loop. The condition may be asynchronous."""
    try:
        async with asyncio.timeout(timeout_s):
            while True:
                value = condition()
                if inspect.isawaitable(value):
                    value = await value
                if value:
                    return value
                await asyncio.sleep(POLL_INTERVAL_S)
    except TimeoutError:
        raise _timeout_error(what, timeout_s) from None


def _timeout_error(what: Description, timeout_s: float) -> AssertionError:
    return AssertionError(
        f"timed out after {timeout_s:g} s waiting for: {what if isinstance(what, str) else what()}"
    )
