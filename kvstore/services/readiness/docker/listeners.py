"""Observes when the applications of containers begin to listen, so that earlier HEALTHCHECK failures can be ignored."""

import asyncio
import time
from collections.abc import Callable

from kvstore.services.readiness.checks.forwarded_probe import ROOTLESS_RETRY_S, is_guess
from kvstore.services.readiness.checks.probes import make_network_probe
from kvstore.services.readiness.docker.containers import AwaitedListener, Containers
from kvstore.shared.backoff import Backoff

FIRST_RETRY_S, MAX_RETRY_S = 0.02, 0.2
TIMEOUT_S = 2.0


class ListenerWatch:
    """Connects to each awaited listener until it accepts a connection, and then calls changed()."""

    def __init__(self, containers: Containers, changed: Callable[[], None], group: asyncio.TaskGroup) -> None:
        self._containers = containers
        self._changed = changed
        self._group = group
        self._tasks: dict[AwaitedListener, asyncio.Task[None]] = {}

    def update(self) -> None:
        """Starts and cancels observations after the containers have changed."""
        awaited = set(self._containers.awaited_listeners())
        for listener in self._tasks.keys() - awaited:
            self._tasks.pop(listener).cancel()
        for listener in awaited - self._tasks.keys():
            self._tasks[listener] = self._group.create_task(self._observe(listener))

    async def _observe(self, listener: AwaitedListener) -> None:
        probe = make_network_probe("tcp", listener.address, TIMEOUT_S, target=listener.target)
        backoff, was_refused = Backoff(FIRST_RETRY_S, MAX_RETRY_S), False
        while True:
            tried_at = time.time()
            if (answer := await probe.ask()).ok:
                break
            was_refused |= not answer.is_timeout
            await asyncio.sleep(backoff.next_s())
        if is_guess(listener.target):  # The forwarder may have connected only at its last retry.
            tried_at += ROOTLESS_RETRY_S
        self._containers.set_listening(listener, tried_at, was_refused=was_refused)
        self._changed()
