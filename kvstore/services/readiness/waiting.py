"""Waits until enough instances of a service are stable (checks/stability.py), across outages of the store."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from kvstore.client import Client, ClientError
from kvstore.client.errors import Compacted, ConnectionLost, RequestTimeout, Unreachable
from kvstore.client.watch import Watch
from kvstore.services.readiness.checks.stability import Stability
from kvstore.services.readiness.retry_backoff import store_backoff
from kvstore.shared.instance_table import InstanceTable, Item

CONFIRM_INTERVAL_S = 0.2
"""Seconds between checks that the watch is up to date. The value is well below stability.GRACE_S."""
PROGRESS_RETRY_S = 0.1
"""Seconds after which a progress request is repeated. A member ignores such requests while the watch is behind."""


class Waiter:
    """Observes the instances under a key prefix.

    on_change is called with every new set of instances, and on_outage with the cause when the store is unavailable.
    """

    def __init__(
        self,
        root: bytes,
        stability: Stability,
        on_change: Callable[[InstanceTable], None],
        on_outage: Callable[[str], None],
    ) -> None:
        self._root = root
        self._stability = stability
        self._on_change = on_change
        self._on_outage = on_outage
        self.has_listed = False  # whether the store has ever responded
        self.outage = ""  # why there is no contact with the store at the moment

    async def wait(self, client: Client, count: int) -> None:
        """Returns when `count` instances are stable. Raises ClientError for permanent errors."""
        pauses = store_backoff()
        while True:
            try:
                return await self._observe(client, count)
            except TimeoutError:
                cause = "no response"
            except ClientError as error:
                is_temporary = error.elsewhere or isinstance(
                    error, Compacted | ConnectionLost | RequestTimeout
                )
                if not is_temporary or (
                    isinstance(error, Unreachable) and error.by_tls and not self.has_listed
                ):
                    raise
                cause = error.message or type(error).__name__
            if not self.outage:
                self._on_outage(cause)
            self.outage = cause
            await asyncio.sleep(pauses.next_s())

    async def _observe(self, client: Client, count: int) -> None:
        """Lists and watches the instances until `count` of them are stable. Raises TimeoutError when contact with the
        store is lost."""
        stability, sent_at = self._stability, time.monotonic()
        result = await client.get(self._root, prefix=True)
        stability.load((Item(kv.key, kv.value) for kv in result.kvs), sent_at, time.monotonic())
        self.has_listed, self.outage = True, ""
        self._on_change(stability.instances)
        if stability.stable_count >= count:
            return
        async with client.watch(self._root, prefix=True, start_revision=result.revision + 1) as watch:
            while stability.stable_count < count:
                async with asyncio.timeout(stability.contact_deadline - time.monotonic()):
                    await self._read(watch, CONFIRM_INTERVAL_S)
                    await self._confirm(client, watch)

    async def _confirm(self, client: Client, watch: Watch) -> None:
        """Gets the store's revision with a linearizable read, and then applies watch events up to that revision."""
        sent_at, delivered = time.monotonic(), watch.next_revision - 1
        revision = (await client.get(self._root)).revision  # no instance has this key
        if revision < delivered:
            raise ConnectionLost(f"the store was rolled back from revision {delivered} to {revision}")
        while watch.next_revision <= revision:
            await watch.request_progress()
            await self._read(watch, PROGRESS_RETRY_S)
        self._stability.confirm(sent_at, time.monotonic())

    async def _read(self, watch: Watch, timeout_s: float) -> None:
        """Applies the next batch if it arrives within timeout_s."""
        await watch.created()  # not limited by timeout_s, which is too short for this on a slow network
        try:
            batch = await watch.next(timeout_s)
        except TimeoutError:
            return
        if batch.events:
            items = (
                Item(event.kv.key, event.kv.value if event.type == "PUT" else None) for event in batch.events
            )
            self._stability.apply(items, time.monotonic())
            self._on_change(self._stability.instances)
