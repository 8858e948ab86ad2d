"""Watches a service's instances in the store, and passes every new set to a proxy.

    list ──► watch from revision + 1 ──► batch, batch, …
     ▲          │ the revision was compacted, or no member can be reached
     └──────────┘ meanwhile the proxy keeps the last set

A batch of watch events is passed on in the same iteration of the event loop. If a service has very many instances and
changes arrive faster than the set can be built, several batches are combined. Hints (hints.py) report changes even
earlier. The client resumes a watch that lost its connection, on another member if necessary.

If the store is restored from an older backup, the watch would wait for revisions that the store has yet to reach. The
store's revision is therefore polled every resync_s seconds, and the instances are listed again if it has decreased or
the cluster ID has changed, and at least once an hour. Lists are large, and thousands of routers may need one at the
same time, so a list may be served from a gRPC proxy's cache.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import Sequence

from kvstore.client import Client, ClientError
from kvstore.client.errors import Compacted
from kvstore.pb.readiness_pb2 import Hint
from kvstore.services.readiness.retry_backoff import RetryBackoff
from kvstore.services.routing.hints import receive_hints
from kvstore.services.routing.proxy_updater import Update
from kvstore.services.routing.view import DEFAULT_KEEP_S, View
from kvstore.shared.instance import Instance, prefix
from kvstore.shared.instance_table import Item
from kvstore.shared.shares import Share

RESYNC_S = 60.0
RELIST_S = 3600.0
UPDATE_UNNOTICED_S = 0.001  # updates that take no longer than this are not rate-limited

log = logging.getLogger(__name__)


class InstanceWatcher:
    """Maintains the View of one service and passes its changes on. run() continues until it is canceled."""

    def __init__(
        self,
        client: Client,
        service: str,
        pass_on: Update,
        *,
        keep_s: float = DEFAULT_KEEP_S,
        resync_s: float = RESYNC_S,
    ) -> None:
        """`pass_on` is called with every new set of instances. See View for `keep_s`."""
        self._client = client
        self._prefix = prefix(service)
        self._pass_on = pass_on
        self._resync_s = resync_s
        self._view = View(keep_s=keep_s)
        self._cluster_id = 0
        self._last_set: Sequence[Instance] | None = None  # as it was passed on
        self._last_share: Share | None = None
        self._reported: dict[bytes, str] = {}  # the view's invalid keys that were logged
        self._timer: asyncio.TimerHandle | None = None  # calls _expire
        self._updating: asyncio.TimerHandle | None = None  # calls _update_now
        self._update_not_before = 0.0
        self.listed = asyncio.Event()  # set once the first set was passed on

    @property
    def revision(self) -> int:
        return self._view.revision

    async def run(self) -> None:
        backoff = RetryBackoff("routing to the last known instances, and trying again")
        try:
            while True:
                try:
                    await self._client.prefer_leader()  # the leader is the first to apply a change
                    await self._list()
                    backoff.succeeded()
                    await self._follow(backoff)
                except Compacted:
                    log.info("revision %d has been compacted; listing again", self.revision + 1)
                except Exception as error:
                    await backoff.failed(error)
        finally:
            for timer in (self._timer, self._updating):
                if timer is not None:
                    timer.cancel()

    async def _follow(self, backoff: RetryBackoff) -> None:
        """Applies changes until the instances must be listed again. Raises Compacted or the watch's error."""
        watching = asyncio.create_task(self._watch(), name="watch")
        relist_at = self._now() + RELIST_S * random.uniform(0.5, 1.0)
        try:
            while self._now() < relist_at:
                pause_s = self._resync_s * random.uniform(0.75, 1.0)
                if (await asyncio.wait((watching,), timeout=pause_s))[0]:
                    return watching.result()
                try:
                    revision = self.revision
                    result = await self._client.get(self._prefix)  # no instance has this key
                    if result.revision < revision or result.header.cluster_id != self._cluster_id:
                        return  # the store was replaced
                    backoff.succeeded()
                except ClientError as error:
                    await backoff.failed(error)
        finally:
            watching.cancel()
            await asyncio.wait((watching,))

    async def _list(self) -> None:
        result = await self._client.get(self._prefix, prefix=True, serializable=True)
        if result.revision < self.revision:  # perhaps only this member is behind
            result = await self._client.get(self._prefix, prefix=True)
        if result.revision < self.revision:
            log.warning(
                "the store went back from revision %d to %d; using its current content",
                self.revision,
                result.revision,
            )
        self._cluster_id = result.header.cluster_id
        items = [Item(kv.key, kv.value) for kv in result.kvs]
        self._view.load(items, result.revision, self._now())
        self._update_now()
        self.listed.set()

    async def _watch(self) -> None:
        watch = self._client.watch(self._prefix, prefix=True, start_revision=self.revision + 1)
        hints = asyncio.create_task(receive_hints(self._client, self._prefix, self._on_hint), name="hints")
        try:
            async for batch in watch:
                items = [Item(e.kv.key, e.kv.value if e.type == "PUT" else None) for e in batch.events]
                self._view.apply(items, batch.revision, self._now())
                if items:
                    self._update()
        finally:
            hints.cancel()
            await watch.cancel()

    def _on_hint(self, hint: Hint) -> None:
        if hint.kind == Hint.REFUSED:
            self._view.remove_hint(hint.key)
        else:
            value = hint.value if hint.kind == Hint.ANNOUNCING else None
            self._view.add_hint(Item(hint.key, value), hint.revision, self._now())
        self._update()

    def _update(self) -> None:
        """Passes changes on as soon as possible, while spending at most a fifth of the time on updates."""
        if self._updating is not None:
            return
        wait_s = self._update_not_before - self._now()
        if wait_s > 0:
            self._updating = asyncio.get_running_loop().call_later(wait_s, self._update_now)
        else:
            self._update_now()

    def _update_now(self) -> None:
        if self._updating is not None:
            self._updating.cancel()
            self._updating = None
        started = time.perf_counter()
        self._pass_on_changes()
        took_s = time.perf_counter() - started
        if took_s > UPDATE_UNNOTICED_S:  # the event loop's clock does not advance during the update
            self._update_not_before = self._now() + 5 * took_s

    def _pass_on_changes(self) -> None:
        """Passes the set on if it has changed, and schedules the view's next expiry."""
        serving = self._view.serving()
        if serving != self._last_set:
            self._pass_on(serving)
            before, self._last_set = self._last_set or [], serving
            self._log_change(before, serving)  # after the update, which must not wait for the log
        for key, reason in self._view.invalid.items():
            if self._reported.get(key) != reason:
                log.warning("%s is not routed to: %s", key.decode(errors="replace"), reason)
        self._reported = dict(self._view.invalid)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if (deadline := self._view.next_deadline) is not None:
            self._timer = asyncio.get_running_loop().call_at(deadline, self._expire)

    def _expire(self) -> None:
        self._view.expire(self._now())
        self._update()

    def _log_change(self, before: Sequence[Instance], after: Sequence[Instance]) -> None:
        if self._view.share != self._last_share:
            self._last_share = self._view.share
            log.info("share of the requests: %s", self._last_share or "by weight alone")
        old, new = ({one.id: one.address for one in set_ if one.is_ready} for set_ in (before, after))
        added = [f"+{id_}" for id_ in new if new[id_] != old.get(id_)]
        removed = [f"-{id_}" for id_ in old if id_ not in new]
        if added or removed:
            log.info("%d ready: %s (revision %d)", len(new), " ".join(added + removed), self.revision)
        if self._view.kept_count:
            seconds = (self._view.next_deadline or 0.0) - self._now()
            log.warning(
                "the last %d instances vanished at once; still routing to them for %.1f s",
                self._view.kept_count,
                seconds,
            )

    def _now(self) -> float:
        return asyncio.get_running_loop().time()
