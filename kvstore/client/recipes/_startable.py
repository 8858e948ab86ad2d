"""Implements start() and stop() for views, instance lists and announcements.

A started object runs on the background loop, even in an asyncio application. It can therefore be started at import
time, and a read, which is not a coroutine, can wait for the first response of the store.
"""

import asyncio
import os
from collections.abc import Callable, Coroutine
from typing import Any, Self

from kvstore.client.errors import Unreachable
from kvstore.client.rpc.caller import Caller
from kvstore.client.threads import background_loop
from kvstore.client.threads.resource import Resource
from kvstore.client.threads.turns import Turn

FALLBACK_WAIT_S = 0.5
"""Seconds for which a reader that has older data waits for a silent store. A healthy store responds sooner."""
_POLL_S = 0.005


class Startable(Resource):
    """A resource that start() keeps open like one more `with` block. While `_is_started` is true, `_open()` must not
    wait for the store."""

    _is_started = False

    def start(self) -> Self:
        """Starts this object in the background, and returns it without waiting for the store. Errors are logged and
        retried until `stop()` is called. This method is not a coroutine, even with asyncio."""
        background_loop.run(self._keep_open())
        return self

    async def _keep_open(self) -> None:
        async with Turn((Startable, id(self))):
            if self._is_started and self._pid == os.getpid():
                return
            await self._exit_if_started()  # the parent process's start
            self._is_started = True
            try:
                await Resource.__aenter__(self)
            except BaseException:
                self._is_started = False
                raise

    async def _let_close(self) -> None:
        async with Turn((Startable, id(self))):
            await self._exit_if_started()

    async def _exit_if_started(self) -> None:
        if self._is_started:
            self._is_started = False
            await Resource.__aexit__(self, None, None, None)


async def on_loop_of(task: asyncio.Task[None], coroutine: Coroutine[Any, Any, None]) -> None:
    """Runs the coroutine on the background loop if the task runs there, and otherwise on the caller's loop."""
    loop = task.get_loop()
    if loop is background_loop._loop and loop.is_running() and loop is not asyncio.get_running_loop():
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(coroutine, loop))
    else:
        await coroutine


class FirstLoad:
    """Lets readers wait for the first attempt to load data in this process. All time limits count from the creation of
    this object, so an outage delays only the first reads."""

    def __init__(
        self, caller: Caller, limit_s: float, has_failed: Callable[[], bool] = lambda: False
    ) -> None:
        self.is_over = False  # The owner sets this when the attempt has succeeded or failed.
        self._has_failed = has_failed
        self._caller = caller
        self._earlier_outage = caller.outage
        self._clock = asyncio.get_running_loop().time
        self._started_at = self._clock()
        self._limit_s = limit_s

    @property
    def error(self) -> Exception | None:
        """The error with which all endpoints have failed during the attempt, if any."""
        outage = self._caller.outage
        return None if self.is_over or outage is self._earlier_outage else outage

    def is_pending(self, *, has_fallback: bool = False) -> bool:
        """Returns whether a reader should wait. Without older data, it also waits through an election."""
        if self.is_over or self._has_failed():
            return False
        if isinstance(self.error, Exception if has_fallback else Unreachable):
            return False
        limit_s = min(self._limit_s, FALLBACK_WAIT_S) if has_fallback else self._limit_s
        return self._clock() < self._started_at + limit_s

    async def wait(self, *, has_fallback: bool = False) -> None:
        while self.is_pending(has_fallback=has_fallback):  # noqa: ASYNC110 - the attempt may run on another loop
            await asyncio.sleep(_POLL_S)

    def block(self, *, has_fallback: bool) -> None:
        if self.is_pending(has_fallback=has_fallback):
            background_loop.run(self.wait(has_fallback=has_fallback))
