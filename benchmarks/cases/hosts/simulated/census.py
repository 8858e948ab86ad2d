"""Counts the keys of healthy hosts that the store has deleted."""

import asyncio
import contextlib

from benchmarks.cases.hosts.simulated.worker import NAME
from kvstore.client import ClientError


class Census:
    """Watches the simulated hosts' keys below `root`, from the first revision. `stack` stops the watch.

    `keys` maps each stored key to the number of its host. Deletions are not counted while that number is in `dead`.
    """

    def __init__(self, client, root, dead, stack):
        self.keys, self.deleted, self._revision, self._dead = {}, 0, 0, dead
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
                    self.keys[event.kv.key] = int(event.kv.key.rpartition(b"-")[2])
                elif self.keys.pop(event.kv.key) not in self._dead:
                    self.deleted += 1
            self._revision = batch.revision
