"""The common part of announce and Instances: a task that runs in the background for the duration of a block."""

import asyncio
import os
from collections.abc import Coroutine, Sequence
from typing import Any, Self

from kvstore.client import Client
from kvstore.client.recipes._life_cycle import LifeStatus
from kvstore.client.recipes._startable import Startable, on_loop_of
from kvstore.client.rpc._secrets import handles_password
from kvstore.client.sync import Client as SyncClient
from kvstore.client.threads.background_loop import run
from kvstore.client.threads.cancellation import finish, spawn, stop

Endpoints = str | Sequence[str] | Client | SyncClient


class Background(Startable):
    """Runs a task for the duration of a block: on the application's event loop with `async with`, and on the
    synchronous client's loop with a plain `with`.

    `endpoints` is the store's endpoints, or an existing client, which is left open. Entering the block waits until the
    task calls self._started.set(), but no longer than `wait_s`."""

    def __init__(self, endpoints: Endpoints, wait_s: float) -> None:
        self._endpoints = endpoints._of if isinstance(endpoints, SyncClient) else endpoints
        self._wait_s = wait_s

    def stop(self) -> None:
        """Ends what `start()` began, and blocks until it has ended. This method is not a coroutine, even with
        asyncio."""
        run(self._let_close())

    @property
    def status(self) -> LifeStatus:
        """The present state in this process, with the error that is being retried."""
        return self._status()

    def _status(self) -> LifeStatus:
        raise NotImplementedError

    def _is_stopped(self) -> bool:
        return not self._blocks or self._pid != os.getpid() or self._task.done()

    def _work(self, client: Client) -> Coroutine[Any, Any, None]:
        """Returns the coroutine to run."""
        raise NotImplementedError

    def _on_wait_timeout(self) -> None:
        """Called if `wait_s` elapses before the task has set `_started`."""

    async def _end_work(self) -> None:
        """Ends the task and waits for it."""
        await stop(self._task)

    @handles_password
    def _begin_work(self) -> None:
        endpoints = self._endpoints
        self._started = asyncio.Event()
        self._client = endpoints if isinstance(endpoints, Client) else Client(endpoints)
        self._task = spawn(self._work(self._client), type(self).__name__)

    async def _open(self) -> None:
        self._begin_work()
        if self._is_started:
            return
        try:
            async with asyncio.timeout(self._wait_s):
                await self._started.wait()
        except TimeoutError:
            self._on_wait_timeout()
        except BaseException:
            await finish(self._close())
            raise

    async def _close(self) -> None:
        await on_loop_of(self._task, self._end_work())
        if self._client is not self._endpoints:
            await self._client.close()
        if self._task.done() and not self._task.cancelled():
            self._task.result()  # raises an unexpected error of the task

    def __enter__(self) -> Self:
        return run(self.__aenter__(), lambda _: self.__aexit__(None, None, None))

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        run(self.__aexit__(kind, error, trace))
