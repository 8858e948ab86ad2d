"""Reports to the store how long each instance took from becoming ready to being routed, for the console and metrics.

    directory ─► the proxy's update() ─► RoutedReporter.update()
    once the proxy has applied it ─► RoutedReporter.settled() ─► Overview/Routed, at most once per second

The interval starts on the announcer's clock and ends on this host's, so its accuracy depends on clock synchronization.
"""

import asyncio
import logging
import socket
import time
from collections import deque
from collections.abc import Set
from typing import Final

from kvstore.catalog.instance import Instance
from kvstore.client import Client
from kvstore.client.errors import PermissionDenied, Unimplemented
from kvstore.client.rpc.methods import Method
from kvstore.pb.overview_pb2 import RoutedInstance, RoutedRequest, RoutedResponse
from kvstore.services.routing.differences import LastInstances
from kvstore.services.routing.directory import Directory

ROUTED: Final = Method("/kvstore.v1.Overview/Routed", RoutedRequest, RoutedResponse)
INTERVAL_S: Final = 1.0
MAX_INSTANCES: Final = 100  # per report; beyond that, only the newest are reported
MAX_MS: Final = 60_000  # longer times mean that a clock is wrong, or that the instance was ready all along

log = logging.getLogger(__name__)


class RoutedReporter:
    """Measures routing delays. run() sends the reports until it is canceled."""

    def __init__(self) -> None:
        self._last = LastInstances()
        self._has_updated = False
        self._pending: deque[Instance] = deque(maxlen=MAX_INSTANCES)  # not yet applied by the proxy
        self._unreported: deque[RoutedInstance] = deque(maxlen=MAX_INSTANCES)
        self._added = asyncio.Event()

    def update(self, directory: Directory, changed: Set[str]) -> None:
        """Records a change that the caller has just passed to the proxy."""
        # The instances of the first update were ready before this router started.
        is_first, self._has_updated = not self._has_updated, True
        for service in changed:
            if service in directory.pools:  # Its instances are reported with their service.
                continue
            removed, added = self._last.replace(service, directory.services.get(service, ()))
            previous_since = {instance.key: instance.since_ms for instance in removed}
            if not is_first:
                self._pending.extend(
                    instance
                    for instance in added
                    if instance.is_ready and previous_since.get(instance.key) != instance.since_ms
                )

    def settled(self, at: float | None = None) -> None:
        """Records that the proxy applied the latest update at the event loop time `at` (by default, now)."""
        at_ms = 1000 * (time.time() - (0 if at is None else asyncio.get_running_loop().time() - at))
        for instance in self._pending:
            after_ms = at_ms - instance.since_ms
            if after_ms <= MAX_MS:
                report = RoutedInstance(
                    key=instance.key, since_ms=instance.since_ms, after_ms=max(0.0, after_ms)
                )
                self._unreported.append(report)
                self._added.set()
        self._pending.clear()

    async def run(self, client: Client) -> None:
        while True:
            await self._added.wait()
            await asyncio.sleep(INTERVAL_S)
            self._added.clear()
            request = RoutedRequest(router=socket.gethostname(), instances=self._unreported)
            self._unreported.clear()
            try:
                await client.caller.read(ROUTED, request)
            except (Unimplemented, PermissionDenied) as error:
                log.debug("times from ready to routed are not reported: %s", error)
                return
            except Exception as error:  # reports are only informational
                log.debug("times from ready to routed are not reported: %r", error)
