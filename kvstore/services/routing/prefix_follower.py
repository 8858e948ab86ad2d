"""Follows all keys with a prefix, for as long as a router runs.

    list ──► watch from revision + 1 ──► batch, batch, …
     ▲          │ the revision was compacted, or no member can be reached
     └──────────┘ meanwhile the proxy keeps its last state

The client resumes a watch that lost its connection, on another member if necessary.

If the store is restored from an older backup, the watch would wait for revisions that the store has yet to reach. The
store's revision is therefore polled every resync_s seconds, and the keys are listed again if it has decreased or the
cluster ID has changed, and at least once an hour. Lists are large, and thousands of routers may need one at the same
time, so a list may be served from a gRPC proxy's cache.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Sequence

from kvstore.client import Client, ClientError
from kvstore.client.errors import Compacted
from kvstore.client.results import Event, KeyValue
from kvstore.services.readiness.retry_backoff import RetryBackoff

RESYNC_S = 60.0
RELIST_S = 3600.0

log = logging.getLogger(__name__)


class PrefixFollower:
    """Lists and watches a prefix until run() is canceled. A subclass processes the results in load() and apply(). If
    either raises an exception, the keys are listed again."""

    def __init__(self, client: Client, prefix: bytes, resync_s: float = RESYNC_S) -> None:
        self.client = client
        self.prefix = prefix
        self.revision = 0  # of the last list or batch; 0 before the first list
        self.listed = asyncio.Event()  # set once the first list has been processed
        self._resync_s = resync_s
        self._cluster_id = 0

    def load(self, kvs: Sequence[KeyValue], revision: int) -> None:
        """Replaces the state with a list of all keys."""
        raise NotImplementedError

    def apply(self, events: Sequence[Event], revision: int) -> None:
        """Applies a batch of changes, which is never empty."""
        raise NotImplementedError

    async def while_watching(self) -> None:
        """Runs concurrently with each watch, and is canceled with it."""

    def close(self) -> None:
        """Releases the subclass's resources when run() ends."""

    async def run(self) -> None:
        backoff = RetryBackoff("routing to the last known instances, and trying again")
        try:
            while True:
                try:
                    await self.client.prefer_leader()  # the leader is the first to apply a change
                    await self._list()
                    backoff.succeeded()
                    await self._follow(backoff)
                except Compacted:
                    log.info("revision %d has been compacted; listing again", self.revision + 1)
                except Exception as error:
                    await backoff.failed(error)
        finally:
            self.close()

    async def _follow(self, backoff: RetryBackoff) -> None:
        """Applies changes until the keys must be listed again. Raises Compacted or the watch's error."""
        loop = asyncio.get_running_loop()
        watching = asyncio.create_task(self._watch(), name="watch")
        relist_at = loop.time() + RELIST_S * random.uniform(0.5, 1.0)
        try:
            while loop.time() < relist_at:
                pause_s = self._resync_s * random.uniform(0.75, 1.0)
                if (await asyncio.wait((watching,), timeout=pause_s))[0]:
                    return watching.result()
                try:
                    revision = self.revision
                    result = await self.client.get(self.prefix)  # only the response header matters
                    if result.revision < revision or result.header.cluster_id != self._cluster_id:
                        return  # the store was replaced
                    backoff.succeeded()
                except ClientError as error:
                    await backoff.failed(error)
        finally:
            watching.cancel()
            await asyncio.wait((watching,))

    async def _list(self) -> None:
        result = await self.client.get(self.prefix, prefix=True, serializable=True)
        if result.revision < self.revision:  # perhaps only this member is behind
            result = await self.client.get(self.prefix, prefix=True)
        if result.revision < self.revision:
            log.warning(
                "the store went back from revision %d to %d; using its current content",
                self.revision,
                result.revision,
            )
        self._cluster_id = result.header.cluster_id
        self.load(result.kvs, result.revision)
        self.revision = result.revision
        self.listed.set()

    async def _watch(self) -> None:
        watch = self.client.watch(self.prefix, prefix=True, start_revision=self.revision + 1)
        companion = asyncio.create_task(self.while_watching(), name="hints")
        try:
            async for batch in watch:
                if batch.events:
                    self.apply(batch.events, batch.revision)
                self.revision = max(self.revision, batch.revision)
        finally:
            companion.cancel()
            await watch.cancel()
