"""One upstream watch, whose events are fanned out to any number of client watches within its range.

    cluster ─► kvstore.client.Watch ─► WatchSource ─► EventLog, for watches that start in the past or read slowly
                                                  ├─► WatchHub ─► the clients' watches
                                                  └─► cache of the range, if there is one (range_reads.py)

The Watch reconnects automatically and delivers each event once, so clients do not notice when a member fails. The
WatchHub, which matches events to watches, is the same class that members use (kvstore/member/state/watch/hub.py).
"""

from __future__ import annotations

import asyncio
from typing import Final, Protocol

from kvstore.client import Client, ClientError, Event, KeyValue, Watch, WatchBatch
from kvstore.client.results import Header
from kvstore.member.state.encoding.protobuf import varint
from kvstore.member.state.watch.hub import WatchHub
from kvstore.pb.etcdserverpb_pb2 import ResponseHeader
from kvstore.pb.mvccpb_pb2 import KeyValue as EncodedKeyValue
from kvstore.relay.event_log import EventLog
from kvstore.relay.namespace import Namespace
from kvstore.relay.upstream import IdleTimer, as_client_error

PROGRESS_TIMEOUT_S: Final = 1.0
PROGRESS_RETRY_S: Final = 0.2  # a member does not answer the request while the watch is catching up
_HEADER_TAG: Final = b"\x0a"  # the protobuf tag of a response's header field


class Subscriber(Protocol):
    """A client's watch, which receives the notifications that the WatchHub does not deliver."""

    def progressed(self, source: WatchSource) -> None:
        """Called when the cluster sends an unrequested progress notification."""

    def source_failed(self, problem: ClientError) -> None:
        """Called when the upstream watch has failed permanently."""


class Cache(Protocol):
    """The current keys and values of the range."""

    def apply(self, event: Event) -> None: ...


class WatchSource:
    """An upstream watch with its event log and subscribers. `users` counts the other users that need the source to stay
    open. WatchRelay closes an idle source."""

    def __init__(
        self,
        client: Client,
        token: str,
        key: bytes,
        range_end: bytes,
        start_revision: int,
        namespace: Namespace,
    ) -> None:
        """`token` is the token that `client` uses. A `start_revision` of 0 starts at the next revision."""
        self.token = token
        self.key = key
        self.range_end = range_end
        self.log = EventLog(0)
        self.hub = WatchHub(self.log, listening=lambda on: None, wake=self._schedule_delivery)
        self.cache: Cache | None = None
        self.header = Header()  # from the cluster's latest response
        self.failure: ClientError | None = None  # the error with which the watch failed permanently
        self.subscribers: dict[Subscriber, None] = {}
        self.users = 0
        self.idle = IdleTimer()
        self._client = client
        self._namespace = namespace
        self._start_revision = start_revision
        self._watch: Watch | None = None
        self._is_delivery_scheduled = False
        self._progress_task: asyncio.Task[None] | None = None  # the latest progress request
        self._progress_answered: asyncio.Event | None = None
        self._encoded_header: tuple[int, bytes] = (-1, b"")  # (revision, encoded field)
        loop = asyncio.get_running_loop()
        self._ready: asyncio.Future[None] = loop.create_future()
        self._task = loop.create_task(self._run())

    def __repr__(self) -> str:
        return f"<WatchSource {self.key!r}..{self.range_end!r} revision={self.log.revision}>"

    @property
    def revision(self) -> int:
        """The revision up to which all events of the range have been received."""
        return self.log.revision

    @property
    def is_connected(self) -> bool:
        return self._watch is not None and self._watch.is_connected

    def covers(self, key: bytes, range_end: bytes) -> bool:
        """Returns whether this range includes the given one. As in etcd, `range_end` is empty for a single key, and a
        zero byte for all keys from `key` on."""
        if key < self.key:
            return False
        if not self.range_end:
            return key == self.key and not range_end
        if self.range_end == b"\0":
            return True
        last = range_end or key
        return last != b"\0" and (last <= self.range_end if range_end else key < self.range_end)

    @property
    def is_ready(self) -> bool:
        return self._ready.done() and self.failure is None

    async def ready(self) -> None:
        """Waits until the cluster has confirmed the watch. Raises ClientError if the watch has failed."""
        await asyncio.shield(self._ready)
        if self.failure is not None:
            raise self.failure

    async def current_revision(self) -> int:
        """Requests the progress of this watch from the cluster. The result is at least the revision of every write that
        completed before this call, or the last known revision if no member responds. Concurrent calls share a
        request."""
        earlier_request = self._progress_task
        if earlier_request is not None:  # A request in flight may predate the caller's write.
            await asyncio.wait((earlier_request,))
        if self._progress_task is earlier_request:
            self._progress_task = asyncio.get_running_loop().create_task(self._request_progress())
        assert self._progress_task is not None
        await asyncio.wait((self._progress_task,))
        return self.revision

    async def _request_progress(self) -> None:
        """Requests a progress notification, and waits for it for up to PROGRESS_TIMEOUT_S."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + PROGRESS_TIMEOUT_S
        while self._watch is not None and self._watch.is_connected and loop.time() < deadline:
            self._progress_answered = asyncio.Event()
            try:
                async with asyncio.timeout(PROGRESS_RETRY_S):
                    await self._watch.request_progress()
                    await self._progress_answered.wait()
                return
            except (TimeoutError, ClientError):
                continue
            finally:
                self._progress_answered = None

    @property
    def store_revision(self) -> int:
        """The store's revision, for the headers of responses with events. This revision may be ahead of the received
        events, so a client that resumed from it would miss events. It must therefore not be used in range responses or
        progress notifications.
        """
        return self.header.revision

    def encoded_header(self, revision: int) -> bytes:
        """Returns the encoded header field of a response. It is cached, because many clients get the same event."""
        if self._encoded_header[0] != revision:
            header = self.header
            encoded = ResponseHeader(
                cluster_id=header.cluster_id,
                member_id=header.member_id,
                revision=revision,
                raft_term=header.raft_term,
            ).SerializeToString()
            self._encoded_header = revision, _HEADER_TAG + varint(len(encoded)) + encoded
        return self._encoded_header[1]

    async def read_range(self, page_keys: int, bytes_max: int) -> tuple[list[KeyValue], int]:
        """Returns all keys of the range and the revision at which they were read. The read is linearizable, so that
        revision is at least the revision of any event received before. Raises ClientError, or OverflowError if the
        range is larger than `bytes_max`."""
        first, end = self._namespace.range(self.key, self.range_end)
        size = 0
        kvs: list[KeyValue] = []
        revision = 0
        while True:
            page = await self._client.get(first, range_end=end or None, revision=revision, limit=page_keys)
            revision = revision or page.revision
            for kv in page.kvs:
                kv.key = self._namespace.strip(kv.key)
                size += len(kv.key) + len(kv.value)
                kvs.append(kv)
            if size > bytes_max:
                raise OverflowError(f"the range has more than {bytes_max} bytes")
            if not page.more:
                return kvs, revision
            first = self._namespace.prefix + kvs[-1].key + b"\0"

    async def close(self) -> None:
        tasks = [task for task in (self._task, self._progress_task) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    # From the cluster

    async def _run(self) -> None:
        try:
            await self._follow(self._start_revision)
        except Exception as error:
            self.failure = as_client_error(error)
            if not self._ready.done():
                self._ready.set_result(None)
            for subscriber in list(self.subscribers):
                subscriber.source_failed(self.failure)

    async def _follow(self, start_revision: int) -> None:
        key, range_end = self._namespace.range(self.key, self.range_end)
        async with self._client.watch(
            key, range_end=range_end or None, start_revision=start_revision, prev_kv=True
        ) as watch:
            created_revision = await watch.created()
            if start_revision <= created_revision + 1:
                self.log.revision = start_revision - 1 if start_revision else created_revision
                self.log.compact_revision = self.log.revision + 1
                self.header = watch.header
                self._watch = watch
                self._ready.set_result(None)
                async for batch in watch:
                    self._receive(batch)
                return
        # The start revision is in the future. Other clients may share this watch and need earlier events, so the watch
        # starts now instead.
        await self._follow(0)

    def _receive(self, batch: WatchBatch) -> None:
        if batch.header.revision >= self.header.revision:
            self.header = batch.header
        position, revision = 0, 0
        for event in batch.events:
            position = position + 1 if event.kv.mod_revision == revision else 0
            revision = event.kv.mod_revision
            self._add(event, revision, position)
        self.log.revision = max(self.log.revision, batch.revision)
        self.log.trim()
        if not self._is_delivery_scheduled:  # otherwise, each batch would add a step to every later iteration
            self._deliver()
        if batch.is_progress and self._progress_answered is not None:
            self._progress_answered.set()
        elif batch.is_progress:
            for subscriber in self.subscribers:
                subscriber.progressed(self)

    def _add(self, event: Event, revision: int, position: int) -> None:
        """Adds an event to the log, the hub and the cache. `position` is its index within the revision."""
        key = event.kv.key = self._namespace.strip(event.kv.key)
        kv, prev = encode(event.kv), None
        if event.prev_kv is not None:
            event.prev_kv.key = key
            prev = encode(event.prev_kv)
        deleted = event.type == "DELETE"
        self.log.append(revision, position, kv, prev, deleted)
        self.hub.written(revision, key, kv, prev, deleted)
        if self.cache is not None:
            self.cache.apply(event)

    # To the clients' watches

    def _schedule_delivery(self) -> None:
        if not self._is_delivery_scheduled:
            self._is_delivery_scheduled = True
            asyncio.get_running_loop().call_soon(self._deliver)

    def _deliver(self) -> None:
        self._is_delivery_scheduled = False
        has_events = self.hub.deliver()
        if self.hub.work_off_backlog() or has_events:
            self._schedule_delivery()


def encode(kv: KeyValue) -> bytes:
    return EncodedKeyValue(
        key=kv.key,
        create_revision=kv.create_revision,
        mod_revision=kv.mod_revision,
        version=kv.version,
        value=kv.value,
        lease=kv.lease,
    ).SerializeToString()
