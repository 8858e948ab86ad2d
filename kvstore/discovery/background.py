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
    """`async with` runs the task on the program's event loop, a plain `with` on the synchronous client's own.

    endpoints: the store's, or a client to use, which stays open. Entering waits up to wait_s until the task has called
    self._begun.set(); the program goes on after that time too."""

    def __init__(self, endpoints: Endpoints, wait_s: float) -> None:
        self._endpoints = endpoints._of if isinstance(endpoints, SyncClient) else endpoints
        self._wait_s = wait_s

    def _work(self, client: Client) -> Coroutine[Any, Any, None]:
        """The coroutine that runs until the end of the block, when it is cancelled."""
        raise NotImplementedError

    def _too_late(self) -> None:
        """Called when wait_s is over before the task has begun."""

    def _leave(self) -> None:
        """Called before the task is cancelled."""

    async def __aenter__(self) -> Self:
        given = self._endpoints
        self._begun = asyncio.Event()
        self._client = given if isinstance(given, Client) else Client(given)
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
