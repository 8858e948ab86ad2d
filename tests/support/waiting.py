"""Waiting for what other tasks, threads or processes bring about."""

import asyncio
import inspect
import time

LIMIT_S = 20.0
PAUSE_S = 0.01


def wait_for(condition, what="", timeout_s=LIMIT_S):
    """Calls the condition until it returns something true, and returns that. what: names it in the error message; a
    function is called when the time is up, and may describe the state."""
    deadline = time.monotonic() + timeout_s
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise in_vain(what, timeout_s)
        time.sleep(PAUSE_S)
    return value


async def until(condition, what="", timeout_s=LIMIT_S):
    """The same within an event loop. The condition may be asynchronous."""
    try:
        async with asyncio.timeout(timeout_s):
            while True:
                value = condition()
                if inspect.isawaitable(value):
                    value = await value
                if value:
                    return value
                await asyncio.sleep(PAUSE_S)
    except TimeoutError:
        raise in_vain(what, timeout_s) from None


def in_vain(what, timeout_s):
    return AssertionError(f"not within {timeout_s:g} s: {what if isinstance(what, str) else what()}")
