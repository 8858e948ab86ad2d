"""What stands between the set of instances and a proxy. For a new kind of proxy, derive a class from ProxyUpdater."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

from kvstore.shared.backoff import delay_s
from kvstore.shared.instance import Instance

Update = Callable[[Sequence[Instance]], None]
"""Takes the instances of a service: all that are ready or draining, ordered by id. New requests go only to ready ones
with a weight above 0; draining ones finish what they have.

It gets the whole set and not a difference, so a proxy that missed an update is right after the next one. It must return
at once: what has to wait for its proxy stores the set, and applies it in a task of its own."""

FIRST_RETRY_S = 0.1

log = logging.getLogger(__name__)


def merged(update: Update, services: Iterable[str], zone: str = "") -> Mapping[str, Update]:
    """Returns a function for the instances of each service. update gets those of all services, once all are known.
    zone: see in_zone(); "": all."""
    known: dict[str, Sequence[Instance] | None] = dict.fromkeys(services)

    def set_instances(service: str, instances: Sequence[Instance]) -> None:
        known[service] = in_zone(instances, zone) if zone else instances
        if None not in known.values():
            update([one for found in known.values() for one in found or ()])

    return {name: partial(set_instances, name) for name in known}


def in_zone(instances: Sequence[Instance], zone: str) -> list[Instance]:
    """Those of the zone while one of them is ready with a weight above 0, else all. Weights do not matter: the last
    instance of a zone gets all of its traffic. Draining ones are always included: they get no new requests."""
    if not any(one.zone == zone and one.is_ready and one.weight for one in instances):
        return list(instances)
    return [one for one in instances if one.zone == zone or not one.is_ready]


class ProxyError(Exception):
    """The proxy cannot be reached, or lacks what it should have. The text says what."""


class ProxyUpdater:
    """Keeps another program in line with the instances that update() gets.

    run() does it until it is cancelled: after each change, every interval_s in any case, because the program may have
    been restarted, and with growing pauses while that fails. Before the first set, the proxy is not changed: it still
    has the instances of the last run."""

    retry_max_s = 2.0
    look_s = math.inf  # how often is_outdated() is asked during a pause
    usual_failures = 0  # in a row that need no log line
    works_again = ""  # the log line after failures

    def __init__(self, interval_s: float) -> None:
        self.interval_s = interval_s
        self.instances: Sequence[Instance] | None = None
        self.changed = asyncio.Event()
        # Called when the proxy has what update() got last, with the time on the event loop's clock.
        self.on_settled: Callable[[float], None] = lambda at: None
        self.failures = 0  # in a row
        self._warned: set[str] = set()  # warnings that are not repeated until all is well

    def update(self, instances: Sequence[Instance]) -> None:
        self.instances = instances
        self.changed.set()

    async def run(self) -> None:
        loop, failing_since = asyncio.get_running_loop(), 0.0
        while True:
            self.changed.clear()
            pause_s = self.interval_s
            if self.instances is not None:
                try:
                    pause_s = await self.converge(self.instances)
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

    async def converge(self, instances: Sequence[Instance]) -> float:
        """Brings the proxy in line, and calls on_settled() if it is. Returns the seconds until the next look, unless
        there is a change before. Raises ProxyError."""
        raise NotImplementedError

    def is_outdated(self) -> bool:
        """Whether converge() has a reason not to wait, other than a new set."""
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
