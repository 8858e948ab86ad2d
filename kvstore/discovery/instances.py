"""The ready instances of a service, kept up to date in memory."""

from __future__ import annotations

import random
from collections.abc import Coroutine, Iterator, Sequence
from typing import Any

from kvstore.client import Client, ClientError
from kvstore.client.threads.resource import LocalCopy
from kvstore.discovery.background import Background, Endpoints
from kvstore.services.routing.directory import Directory, DirectoryWatcher
from kvstore.shared.instance import Instance


class NobodyReady(ClientError):
    """The service has no ready instance."""


class Instances(Background, LocalCopy, Sequence[Instance]):
    """A list of a service's ready instances, ordered by ID and updated automatically. Use `async with Instances("web")
    as web`, or a plain `with` if there is no event loop.

    `endpoints` is the store's endpoints, or an existing client. Entering the block waits until the list is loaded, but
    no longer than `wait_s`. After a timeout, the list is empty until the store responds.

    Changes arrive within milliseconds. While no member is reachable, the list keeps the last known instances. In a
    forked process, the list reconnects when it is first read.
    """

    def __init__(self, service: str, *, endpoints: Endpoints = "127.0.0.1:2379", wait_s: float = 5.0) -> None:
        super().__init__(endpoints, wait_s)
        self.service = service
        self._ready: tuple[Instance, ...] = ()

    def _work(self, client: Client) -> Coroutine[Any, Any, None]:
        def update(directory: Directory, changed: object) -> None:
            self.reconcile(directory.instances)

        return DirectoryWatcher(client, update, [self.service]).run()

    async def _open(self) -> None:
        await super()._open()
        self._detach_when_canceled(self._task)

    def _current(self) -> tuple[Instance, ...]:
        self._before_read()
        return self._ready

    def pick(self) -> Instance:
        """Returns a random instance, chosen in proportion to the weights. Raises `NobodyReady` if there is none."""
        ready = [instance for instance in self._current() if instance.weight]
        if not ready:
            raise NobodyReady(f"{self.service} has no ready instance")
        return random.choices(ready, [instance.weight for instance in ready])[0]

    def __getitem__(self, index: int) -> Instance:  # type: ignore[override]
        return self._current()[index]

    def __len__(self) -> int:
        return len(self._current())

    def __iter__(self) -> Iterator[Instance]:
        return iter(self._current())

    def reconcile(self, instances: Sequence[Instance]) -> None:
        """Updates the list. The watcher calls this with all instances that are ready or draining."""
        self._ready = tuple(instance for instance in instances if instance.is_ready)
        self._started.set()
