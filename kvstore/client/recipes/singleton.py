"""Runs a function in one process at a time: as the elected leader, or under a lock."""

import asyncio
import functools
import inspect
import logging
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from kvstore.client.arguments import to_text
from kvstore.client.errors import ClientError, LeaseLost, LeaseNotFound, OutcomeUnknown
from kvstore.client.recipes.election import Leadership
from kvstore.client.recipes.leased import Leased
from kvstore.client.recipes.lock import Lock
from kvstore.client.threads.cancellation import spawn
from kvstore.shared.backoff import Backoff

log = logging.getLogger(__name__)


class Campaigns:
    """Decides whether a candidate campaigns again after an error, and when."""

    def __init__(self, leadership: Leased) -> None:
        self._name = to_text(leadership._name)
        self._backoff = Backoff(0.1, 5.0)

    def elected(self) -> None:
        self._backoff.reset()

    def pause_s(self, error: ClientError) -> float:
        """Returns the seconds until the next campaign. Raises `error` unless it was caused by an outage of the store or
        by the loss of the leadership."""
        if not error.elsewhere and not isinstance(error, LeaseLost | LeaseNotFound | OutcomeUnknown):
            raise error
        log.warning("campaigning for %r again: %s", self._name, error)
        return self._backoff.next_s()


def require_plain_function(function: Callable[..., object]) -> None:
    """Raises TypeError for a coroutine or generator function. Calling such a function does not run its body, so the
    body would run later, without the lock."""
    if inspect.iscoroutinefunction(function):
        raise TypeError(
            f"{function!r} is a coroutine function: use the asyncio client, kvstore.client.Client"
        )
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(f"{function!r} is a generator function, which would run after the lock is released")


def log_skipped(lock: Leased) -> None:
    log.info("skipping a call, because another one holds the lock %r", to_text(lock._name))


async def run_as_leader[T](leadership: Leadership, function: Callable[[Leadership], Awaitable[T]]) -> T:
    """Implements Client.run_as_leader()."""
    campaigns = Campaigns(leadership)
    while True:
        try:
            async with leadership:
                campaigns.elected()
                return await _while_held(leadership, lambda: function(leadership))
        except ClientError as error:
            await asyncio.sleep(campaigns.pause_s(error))


def exclusive[**Given, T](
    new_lock: Callable[[], Lock], function: Callable[Given, Awaitable[T]]
) -> Callable[Given, Coroutine[Any, Any, T | None]]:
    """Implements Client.exclusive()."""
    if not inspect.iscoroutinefunction(function):
        raise TypeError(f"{function!r} is not a coroutine function: use kvstore.client.sync.Client")

    @functools.wraps(function)
    async def guarded(*arguments: Given.args, **named: Given.kwargs) -> T | None:
        lock, has_started = new_lock(), False
        try:
            async with lock:
                has_started = True
                return await _while_held(lock, lambda: function(*arguments, **named))
        except TimeoutError:
            if has_started:
                raise
        log_skipped(lock)
        return None

    return guarded


async def _while_held[T](lock: Leased, work: Callable[[], Awaitable[T]]) -> T:
    """Awaits the work. If the lock is lost first, cancels the work, waits for it to end, and raises LeaseLost. The work
    runs in the caller's task, and therefore inside the caller's `with` block."""

    async def cancel_on_loss() -> None:
        await lock.wait_lost()
        if lock.is_lost:  # Otherwise the work released the lock itself, and may finish.
            scope.reschedule(0)

    scope, watcher = asyncio.timeout(None), spawn(cancel_on_loss())
    try:
        async with scope:
            return await work()
    except Exception:
        if scope.expired():
            raise lock._loss() from None
        raise
    finally:
        watcher.cancel()
