"""Waits between the rounds of a managed host that has nothing to do. Its only regular request renews its lease."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable

from kvstore.client import Client
from kvstore.hosts.records import CLUSTER_KEY, RECORDS, SETTINGS_KEY, STATUSES, Unavailable
from kvstore.up.agent.changes import RECONCILE_S, Changes, until_tick_s
from kvstore.up.agent.member_news import Subscriber
from kvstore.up.agent.presence import Presence
from kvstore.up.agent.view import View

SPREAD_S = 0.4
"""The most seconds between an event and its round, so that the hosts of a fleet do not all read at the same moment."""
TIMEOUT_S = 2.0
"""The most seconds for the requests of one tick, which delay the search for other members."""


class Idle:
    """The watches of one host. They outlast the rounds, until stop() is called."""

    def __init__(self, client: Client, host_id: str, presence: Presence) -> None:
        self._client, self._presence, self._wake = client, presence, asyncio.Event()
        keys = CLUSTER_KEY, SETTINGS_KEY, RECORDS + host_id, STATUSES + host_id
        self._records, self._members = Changes(client, keys, self._wake), Subscriber(client, self._wake)

    async def wait(self, view: View, has_host_changed: Callable[[], Awaitable[bool]]) -> None:
        """Returns when the round after the one that has read `view` is due. Raises ClientError and Unavailable."""
        await self._records.watch_after(view.fleet.revision)
        due_at = time.monotonic() + RECONCILE_S
        while time.monotonic() < due_at:
            await self._pause()
            is_interrupted = not self._records.is_watching()
            if not is_interrupted and (self._records.is_pending or await has_host_changed()):
                return
            try:
                async with asyncio.timeout(TIMEOUT_S):
                    if is_interrupted:
                        # A member ends its watches seconds after a loss of quorum, and a round takes 7 s more to fail.
                        await self._client.members()
                        return
                    if not await self._members.is_current(view.members):
                        return
                    if not await self._presence.renew(self._client):
                        return
            except TimeoutError:
                raise Unavailable(f"{view.endpoint} has stopped responding") from None

    async def stop(self) -> None:
        await asyncio.gather(self._records.stop(), self._members.stop())

    async def _pause(self) -> None:
        loop = asyncio.get_running_loop()
        tick = loop.call_later(until_tick_s(), self._wake.set)
        try:
            await self._wake.wait()
        finally:
            tick.cancel()
        if (left_s := tick.when() - loop.time()) > 0:
            await asyncio.sleep(min(left_s, random.uniform(0, SPREAD_S)))
        self._wake.clear()
