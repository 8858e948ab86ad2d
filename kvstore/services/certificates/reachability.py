"""Watches the names that the CA has rejected, and reports when the cause may have gone."""

import asyncio
import itertools
import logging
from collections.abc import Awaitable, Callable

from kvstore.services.certificates import schedule
from kvstore.services.certificates.records import Order
from kvstore.services.certificates.schedule import Observation, Sign

FIRST_INTERVAL_S, LATER_INTERVAL_S = 5.0, 20.0
FIRST_CHECKS = 120
"""The number of checks at the first interval. They take ten minutes, in which an operator is likely to be waiting."""
MAX_CHECKS = 16
"""The most checks in progress."""
REST_S = 0.5
"""Seconds for which a finished check keeps its slot. This limits the rate to 32 checks per second."""

Probe = Callable[[str, str], Awaitable[Observation]]

log = logging.getLogger(__name__)


class Reachability:
    """Runs one task for each watched name."""

    def __init__(
        self,
        probe: Probe,
        order_of: Callable[[str], Order],
        on_sign: Callable[[str], None],
        clock_ms: Callable[[], int],
    ) -> None:
        self.observations: dict[str, Observation] = {}  # the latest, by name
        self.signs: dict[str, Sign] = {}  # the latest, by name
        self._probe = probe
        self._order_of = order_of
        self._on_sign = on_sign
        self._clock_ms = clock_ms
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._slots = asyncio.Semaphore(MAX_CHECKS)

    def watch(self, name: str, group: asyncio.TaskGroup) -> None:
        if name not in self._tasks:
            self._tasks[name] = group.create_task(self._watch(name), name=f"reachability {name}")

    def forget(self, name: str) -> None:
        if task := self._tasks.pop(name, None):
            task.cancel()
            self.observations.pop(name, None)
            self.signs.pop(name, None)

    async def _watch(self, name: str) -> None:
        for count in itertools.count():
            async with self._slots:
                try:
                    await self._check(name)
                except Exception:
                    log.exception("%s: internal error while checking whether it reaches a proxy", name)
                await asyncio.sleep(REST_S)
            await asyncio.sleep((FIRST_INTERVAL_S if count < FIRST_CHECKS else LATER_INTERVAL_S) - REST_S)

    async def _check(self, name: str) -> None:
        order = self._order_of(name)
        current = await self._probe(name, order.challenge)
        # A failed lookup proves nothing, and neither does a challenge that was replaced during the request.
        if not current.addresses or order.challenge != self._order_of(name).challenge:
            return
        # Each proxy compares with its own last observation, because proxies may get different answers from DNS.
        previous = self.observations.get(name) or Observation(order.addresses, order.reached)
        self.observations[name] = current
        if sign := schedule.sign_of_repair(order, previous, current, self._clock_ms()):
            self.signs[name] = sign
            self._on_sign(name)
