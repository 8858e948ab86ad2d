"""Reports which drains a proxy has applied, and which drained instances still have requests, for
`kvctl services switch`. While nothing drains, only one report is sent for each connection to a member."""

from __future__ import annotations

import asyncio
import os
import socket
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Set
from dataclasses import dataclass, field

from kvstore.pb.readiness_pb2 import DrainReport

RECOUNT_S = 0.1
"""The seconds between two counts while a drained instance has requests in progress."""

RequestCounter = Callable[[str], Counter[bytes]]
"""Takes the name of a service, and returns its requests in progress by the key of their instance."""


@dataclass
class DrainReporter:
    apply_drains: Callable[[], tuple[int, Mapping[str, Set[bytes]]]]  # ServicesFollower.apply_drains
    count_requests: RequestCounter
    listed: asyncio.Event  # Until it is set, the proxy may route by its saved state.
    drained: asyncio.Event = field(default_factory=asyncio.Event)  # set when a drain is written

    async def reports(self) -> AsyncIterator[DrainReport]:
        """Yields a report immediately, after each new drain, and whenever a drained instance's count changes."""
        name, last = f"{socket.gethostname()} (PID {os.getpid()})", None
        while True:
            self.drained.clear()
            revision, drains = self.apply_drains()
            report = DrainReport(name=name, revision=revision if self.listed.is_set() else 0)
            for service, keys in drains.items():
                counts = self.count_requests(service)
                report.request_counts.update({key.decode(): counts[key] for key in keys if counts[key]})
            if report != last:
                yield (last := report)
            if report.request_counts:
                await asyncio.sleep(RECOUNT_S)
            else:
                await (self.drained if report.revision else self.listed).wait()
