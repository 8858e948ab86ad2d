"""The common part of announce and Instances: a task that runs in the background for the duration of a block."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Sequence
from typing import Any, Self

from kvstore.client import Client
from kvstore.client.sync import Client as SyncClient
from kvstore.client.threads.background_loop import run

Endpoints = str | Sequence[str] | Client | SyncClient


class Background:
    """Runs a task for the duration of a block: on the application's event loop with `async with`, and on the
    synchronous client's loop with a plain `with`.

    `endpoints` is the store's endpoints, or an existing client, which is left open. Entering the block waits until the
    task calls self._begun.set(), but no longer than `wait_s`."""

    def __init__(self, endpoints: Endpoints, wait_s: float) -> None:
        self._endpoints = endpoints._of if isinstance(endpoints, SyncClient) else endpoints
        self._wait_s = wait_s

    def _work(self, client: Client) -> Coroutine[Any, Any, None]:
        """Returns the coroutine to run. It is canceled when the block exits."""
        raise NotImplementedError

    def _too_late(self) -> None:
        """Called if `wait_s` elapses before the task has set `_begun`."""

    def _leave(self) -> None:
        """Called before the task is cancelled."""

    async def __aenter__(self) -> Self:
        endpoints = self._endpoints
        self._begun = asyncio.Event()
        self._client = endpoints if isinstance(endpoints, Client) else Client(endpoints)
        self._task = asyncio.create_task(self._work(self._client), name=type(self).__name__)
        try:
            async with asyncio.timeout(self._wait_s):
                await self._begun.wait()
        except TimeoutError:
            self._too_late()
        except BaseException:
            await self.__aexit__(None, None, None)
            raise
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        self._leave()
        self._task.cancel()
        await asyncio.wait((self._task,))
        if self._client is not self._endpoints:
            await self._client.close()

    def __enter__(self) -> Self:
        return run(self.__aenter__())

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        run(self.__aexit__(kind, error, trace))
