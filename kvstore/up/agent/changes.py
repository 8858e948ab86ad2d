"""Tells a loop that reads the store when it must read again.

Invariant: a change after the loop's last read is never missed, because an interrupted watch counts as a change.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Iterable
from pathlib import Path

from kvstore.client import Client, ClientError
from kvstore.client.watch import Resumed, Watch, end_on_resume
from kvstore.shared.system import ticks

RECONCILE_S = 60.0
"""The most seconds between two reads, as a safety net for changes that cause no event."""
TICK_S = 1.0
"""The seconds between two looks at the host's own state, which cost no request."""


def until_tick_s() -> float:
    """Returns the seconds until the next tick."""
    return ticks.until_next_s(TICK_S)


def stamp(path: Path) -> object:
    """Returns a value that changes with a file, or None if the file cannot be read."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_ino, status.st_mtime_ns, status.st_size


class Changes:
    """Watches keys, of which those that end with a slash are prefixes. Each change sets the event `wake`."""

    def __init__(self, client: Client, keys: Iterable[str], wake: asyncio.Event | None = None) -> None:
        self._client, self._keys, self._wake = client, list(keys), wake or asyncio.Event()
        self._watches: dict[Watch, asyncio.Task[None]] = {}
        self._endpoint = client.caller.choice.pinned
        self._read_revision = self._changed_revision = 0
        self.changed_at = 0.0  # the monotonic time of the last event or interruption

    @property
    def is_pending(self) -> bool:
        """Whether the keys may differ from what was last read."""
        return self._changed_revision > self._read_revision or not self.is_watching()

    async def watch_after(self, revision: int) -> None:
        """Records that the client has just read the keys at this revision."""
        if not self.is_watching():
            await self.stop()
            self._endpoint, self._changed_revision = self._client.caller.choice.pinned, 0
            self.changed_at = time.monotonic()
            for key in self._keys:
                watch = self._client.watch(key, prefix=key.endswith("/"), start_revision=revision + 1)
                watch.on_resumed = end_on_resume
                self._watches[watch] = asyncio.create_task(self._read(watch))
        self._read_revision = revision

    async def stop(self) -> None:
        """Ends the watches until the next call of watch_after()."""
        tasks, self._watches = list(self._watches.values()), {}
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    def is_watching(self) -> bool:
        """Returns whether the watches have run without interruption since watch_after() started them."""
        # The client's requests leave a hung member sooner than its watches would.
        if not self._watches or self._endpoint != self._client.caller.choice.pinned:
            return False
        return not any(
            task.done() or (watch.header.revision and not watch.is_connected)
            for watch, task in self._watches.items()
        )

    async def _read(self, watch: Watch) -> None:
        with contextlib.suppress(ClientError, Resumed):  # The loop's next read reports a lasting error.
            async with watch:
                async for batch in watch:
                    if batch.events:
                        self._changed_revision = max(self._changed_revision, batch.revision)
                        self.changed_at = time.monotonic()
                        self._wake.set()
