"""Reads an engine's events without gaps.

A connection to a partitioned host stays open, so a silent stream is replaced by one that resumes after the last event.
That needs no other request, because Podman blocks even /version and /info while any container is being exported.
"""

import asyncio
import json
import math
import time
from collections.abc import Callable
from typing import Any, NoReturn

from kvstore.services.readiness.docker.api import Api

RESPONSE_S = 5.0
"""The seconds after which a request for events that has no response no longer counts as a working stream."""
_FILTERS = json.dumps({"type": ["container", "network"]})


class EventStream:
    """The events of containers and networks. The request is repeated after `silence_s` seconds without an event."""

    def __init__(self, silence_s: float) -> None:
        self.since = 0.0  # the engine's Unix time from which the next request asks for events
        self.renewed = asyncio.Event()  # set whenever a silent stream is replaced
        self._silence_s = silence_s
        self._response_due_at = math.inf

    @property
    def is_working(self) -> bool:
        """Whether the engine responds to requests for events, and would therefore report a container's exit."""
        return time.monotonic() < self._response_due_at

    async def run(self, docker: Api, deliver: Callable[[dict[str, Any]], None]) -> NoReturn:
        """Delivers events until the stream fails, and raises the reason."""
        while True:
            await self._read_until_silent(docker, deliver)
            self.renewed.set()

    async def _read_until_silent(self, docker: Api, deliver: Callable[[dict[str, Any]], None]) -> None:
        silence = asyncio.timeout(self._silence_s)

        def opened() -> None:
            self._response_due_at = math.inf

        def receive(event: dict[str, Any]) -> None:
            silence.reschedule(asyncio.get_running_loop().time() + self._silence_s)
            # Two microseconds exclude this event even after rounding.
            self.since = max(self.since, event.get("timeNano", 0) / 1e9 + 2e-6)
            deliver(event)

        self._response_due_at = min(self._response_due_at, time.monotonic() + RESPONSE_S)
        try:
            async with silence:
                await docker.stream("/events", receive, opened, since=f"{self.since:.6f}", filters=_FILTERS)
        except TimeoutError:
            if not silence.expired():
                raise
        else:
            raise ConnectionError("the engine closed the connection")
