"""Counts the keys of healthy hosts that the store has deleted."""

import asyncio
import contextlib

from benchmarks.cases.hosts.simulated.worker import NAME
from kvstore.client import ClientError


class Census:
    """Watches the simulated hosts' keys below `root`, from the first revision. `stack` stops the watch."""

    def __init__(self, client, root, stack):
        self.keys, self.deleted, self._revision = set(), 0, 0
        self._watch = client.watch(root + NAME, prefix=True, start_revision=1)
        self._task = asyncio.create_task(self._follow())
        stack.callback(self._task.cancel)

    async def deletions(self, revision):
        """Returns the number of deletions once the watch has reached a revision. Raises the watch's errors."""
        while self._revision < revision:
            if self._task.done():
                self._task.result()
            with contextlib.suppress(ClientError):
                await self._watch.request_progress()
            await asyncio.sleep(0.02)
        return self.deleted

    async def _follow(self):
        async for batch in self._watch:
            for event in batch.events:
                if event.type == "PUT":
                    self.keys.add(event.kv.key)
                else:
                    self.keys.discard(event.kv.key)
                    self.deleted += 1
            self._revision = batch.revision
