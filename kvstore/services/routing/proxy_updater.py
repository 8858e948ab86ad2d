"""The interface between the set of instances and a proxy. To support a new kind of proxy, subclass ProxyUpdater
or DirectoryUpdater (directory.py)."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Generic, TypeVar

from kvstore.shared.backoff import delay_s
from kvstore.shared.instance import Instance

Update = Callable[[Sequence[Instance]], None]
"""Takes the instances of a service: all that are ready or draining, ordered by id. New requests go only to ready ones
with a weight above 0; draining ones finish their requests in progress.

The function receives the full set rather than a delta, so a proxy that missed an update is correct after the next one.
It must not block: an implementation that has to wait for its proxy stores the set and applies it in a separate task."""

FIRST_RETRY_S = 0.1

State = TypeVar("State")

log = logging.getLogger(__name__)


def merged(update: Update, services: Iterable[str], zone: str = "") -> Mapping[str, Update]:
    """Returns an Update function for each service. Once all services are known, `update` receives their combined
    instances. If `zone` is given, each service is filtered with in_zone()."""
    known: dict[str, Sequence[Instance] | None] = dict.fromkeys(services)

    def set_instances(service: str, instances: Sequence[Instance]) -> None:
        known[service] = in_zone(instances, zone) if zone else instances
        if None not in known.values():
            update([one for found in known.values() for one in found or ()])

    return {name: partial(set_instances, name) for name in known}


def in_zone(instances: Sequence[Instance], zone: str) -> list[Instance]:
    """Returns the zone's instances if one of them is ready with a weight above 0, and otherwise all instances.

    The zone's total weight is ignored, so its last instance gets all of its traffic. Draining instances are always
    included, because they get no new requests.
    """
    if not any(one.zone == zone and one.is_ready and one.weight for one in instances):
        return list(instances)
    return [one for one in instances if one.zone == zone or not one.is_ready]


class ProxyError(Exception):
    """The proxy is unreachable or misconfigured."""


class Reconciler(Generic[State]):
    """Keeps an external proxy in sync with the state passed to set_desired().

    Until canceled, run() calls converge() after each change, with backoff after failures, and every interval_s in case
    the proxy has restarted. Before the first set arrives, the proxy keeps the instances from the previous run.
    """

    retry_max_s = 2.0
    look_s = math.inf  # seconds between calls of is_outdated() during a pause
    usual_failures = 0  # number of consecutive failures that are not logged
    works_again = ""  # the log message on recovery

    def __init__(self, interval_s: float) -> None:
        self.interval_s = interval_s
        self.desired: State | None = None
        self.changed = asyncio.Event()
        # Called with the event loop's time when the proxy has applied the latest update.
        self.on_settled: Callable[[float], None] = lambda at: None
        self.failures = 0  # consecutive failures
        self._warned: set[str] = set()  # warnings that are suppressed until all_is_well()

    def set_desired(self, state: State) -> None:
        self.desired = state
        self.changed.set()

    async def run(self) -> None:
        loop, failing_since = asyncio.get_running_loop(), 0.0
        while True:
            self.changed.clear()
            pause_s = self.interval_s
            if self.desired is not None:
                try:
                    pause_s = await self.converge(self.desired)
                except ProxyError as error:
                    pause_s = delay_s(FIRST_RETRY_S, self.retry_max_s, self.failures)
                    self.failures += 1
                    if self.failures > self.usual_failures:
                        failing_since = failing_since or loop.time()
                        self.warn_once(f"{error}; trying again")
                else:
                    if failing_since:
                        log.info("%s after %.1f s", self.works_again, loop.time() - failing_since)
                    failing_since, self.failures = 0.0, 0
            await self.wait(pause_s)

    async def converge(self, state: State, /) -> float:
        """Updates the proxy, and calls on_settled() once it is up to date. Returns the seconds until the next call,
        unless the set changes sooner. Raises ProxyError."""
        raise NotImplementedError

    def is_outdated(self) -> bool:
        """Returns whether converge() should run now although the set has not changed."""
        return False

    async def wait(self, pause_s: float) -> None:
        """Returns after pause_s, or earlier when the set has changed or is_outdated()."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + pause_s
        while (left_s := deadline - loop.time()) > 0 and not self.changed.is_set():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(left_s, self.look_s)):
                    await self.changed.wait()
            if self.is_outdated():
                return

    def warn_once(self, text: str) -> None:
        """Does not repeat a warning until all_is_well()."""
        if text not in self._warned:
            self._warned.add(text)
            log.warning("%s", text)

    def all_is_well(self) -> None:
        self._warned.clear()


class ProxyUpdater(Reconciler[Sequence[Instance]]):
    """Keeps an external proxy in sync with the instances of the services that were named on the command line."""

    @property
    def instances(self) -> Sequence[Instance] | None:
        return self.desired

    def update(self, instances: Sequence[Instance]) -> None:
        self.set_desired(instances)
