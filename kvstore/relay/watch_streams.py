"""etcdserverpb.Watch for the gRPC proxy's clients. Watches of the same keys share one upstream watch (WatchSource).

A shared source keeps only recent events. A watch that needs older events gets a private source until the watch has
caught up.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

from google.protobuf.message import DecodeError

from kvstore import log
from kvstore.client import ClientError, Compacted, WatchCanceled
from kvstore.member.state.encoding.protobuf import varint
from kvstore.member.state.watch.range_map import RangeMap
from kvstore.member.state.watch.watcher import Watcher
from kvstore.pb.etcdserverpb_pb2 import ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse
from kvstore.relay.namespace import Namespace
from kvstore.relay.upstream import Upstream, as_client_error, repeat, requires_leader, token_of
from kvstore.relay.watch_source import WatchSource
from kvstore.rpc import Methods, Status, StreamCall, StreamMethod

BUFFER_BYTES_MAX: Final = 4 << 20  # unsent bytes per client; further events wait in the source's log
NO_LEADER_AFTER_S: Final = 3.0  # streams that require a leader fail if no member is reachable for this long
CHECK_INTERVAL_S: Final = 1.0  # between checks for idle and disconnected sources
REJOIN_INTERVAL_S: Final = 1.0  # between attempts to move a watch from a private source to the shared one
NO_WATCH_ID: Final = -1  # in responses that concern no single watch, as in etcd
_WATCH_ID_TAG: Final = b"\x10"  # the protobuf tag of WatchResponse.watch_id
NO_LEADER: Final = "etcdserver: no leader"


class WatchRelay:
    """The proxy's Watch service, which holds all client streams and the sources that they share."""

    def __init__(self, upstream: Upstream, namespace: Namespace) -> None:
        self._upstream = upstream
        self.namespace = namespace
        self._sources: dict[str, dict[WatchSource, None]] = {}  # the shared sources, by token
        self._sources_by_range: dict[str, RangeMap[WatchSource]] = {}  # the same sources, by token
        self.streams: set[RelayedStream] = set()
        self._disconnected_at: dict[WatchSource, float] = {}  # when each source lost its member
        self._is_cluster_unreachable = False  # whether a source has been disconnected for NO_LEADER_AFTER_S

    def methods(self) -> Methods:
        return {"/etcdserverpb.Watch/Watch": StreamMethod(lambda call: RelayedStream(self, call))}

    @property
    def sources(self) -> list[WatchSource]:
        return [source for sources in self._sources.values() for source in sources]

    @property
    def watcher_count(self) -> int:
        return sum(len(stream.watches) for stream in self.streams)

    @property
    def disconnected_s(self) -> float:
        """The longest time in seconds for which a source has been disconnected, or 0 if all are connected."""
        now = asyncio.get_running_loop().time()
        return max((now - since for since in self._disconnected_at.values()), default=0.0)

    def find(self, token: str, key: bytes, range_end: bytes) -> WatchSource | None:
        """Returns a shared source whose range includes this range, or None."""
        if token in self._sources_by_range:
            for source in self._sources_by_range[token].values_at(key):
                if source.failure is None and source.covers(key, range_end):
                    return source
        return None

    def open(self, token: str, key: bytes, range_end: bytes, start_revision: int) -> WatchSource:
        """Returns a shared source for the range. If there is none, opens one at `start_revision`."""
        source = self.find(token, key, range_end)
        if source is None:
            source = self.open_private(token, key, range_end, start_revision)
            self._sources.setdefault(token, {})[source] = None
            self._sources_by_range.setdefault(token, RangeMap()).add(key, range_end, source)
        return source

    def open_private(self, token: str, key: bytes, range_end: bytes, start_revision: int) -> WatchSource:
        """Opens a source that is not shared. The caller closes it with close_source()."""
        client = self._upstream.acquire(token)
        return WatchSource(client, token, key, range_end, start_revision, self.namespace)

    async def close_source(self, source: WatchSource) -> None:
        await source.close()
        await self._upstream.release(source.token)

    async def run(self) -> None:
        await repeat(CHECK_INTERVAL_S, self._check)

    async def _check(self, now: float) -> None:
        self._record_disconnections(now)
        self._end_leaderless_streams(now)
        await self.close_idle(now)

    def _record_disconnections(self, now: float) -> None:
        self._disconnected_at = {
            source: self._disconnected_at.get(source, now)
            for source in self.sources
            if not source.is_connected
        }
        was_unreachable, self._is_cluster_unreachable = (
            self._is_cluster_unreachable,
            self.disconnected_s > NO_LEADER_AFTER_S,
        )
        if self._is_cluster_unreachable and not was_unreachable:
            log.warn("no member can be reached: serving cached data, and watches receive no new events")
        elif was_unreachable and not self._is_cluster_unreachable:
            log.info("a member can be reached again: watches have resumed")

    def _end_leaderless_streams(self, now: float) -> None:
        """Ends each stream that requires a leader if one of its sources has been disconnected for NO_LEADER_AFTER_S."""
        if not self._is_cluster_unreachable:
            return
        for stream in list(self.streams):
            if stream.requires_leader and any(
                now - self._disconnected_at.get(source, now) > NO_LEADER_AFTER_S
                for source in stream.sources()
            ):
                stream.end(Status.UNAVAILABLE, NO_LEADER)

    async def close_idle(self, now: float) -> None:
        """Closes the shared sources that have failed or have been unused for IDLE_S."""
        for source in self.sources:
            is_used = bool(source.subscribers or source.users)
            if source.idle.has_expired(now, is_used=is_used) or source.failure is not None:
                self._stop_sharing(source)
                await self.close_source(source)

    def _stop_sharing(self, source: WatchSource) -> None:
        token = source.token
        del self._sources[token][source]
        self._sources_by_range[token].remove(source.key, source.range_end, source)
        if not self._sources[token]:
            del self._sources[token], self._sources_by_range[token]

    async def close(self) -> None:
        for source in self.sources:
            await source.close()


class RelayedWatch:
    """One watch of a client, attached to a shared source or, while it catches up, to a private one. The source's
    WatchHub delivers the events to the watch.
    """

    def __init__(self, stream: RelayedStream, request: WatchCreateRequest, watch_id: int) -> None:
        self._stream = stream
        self._call = stream.call
        self.request = request
        self.key = request.key or b"\0"
        self.range_end = request.range_end
        self.id = watch_id
        self._encoded_id = _WATCH_ID_TAG + varint(watch_id) if watch_id else b""  # protobuf leaves out zeros
        self.source: WatchSource | None = None
        self.watcher: Watcher | None = None
        self.catching_up: asyncio.Task[None] | None = None

    def attach(self, source: WatchSource, start_revision: int) -> None:
        self.source = source
        source.subscribers[self] = None
        self.watcher = source.hub.watch(
            self.key,
            self.range_end,
            start_revision,
            no_put=WatchCreateRequest.NOPUT in self.request.filters,
            no_delete=WatchCreateRequest.NODELETE in self.request.filters,
            prev_kv=self.request.prev_kv,
            sink=self,
        )

    def detach(self) -> None:
        source, watcher = self.source, self.watcher
        self.source = self.watcher = None
        if source is not None:
            del source.subscribers[self]
            if watcher is not None:
                source.hub.cancel(watcher)

    @property
    def is_synced(self) -> bool:
        return self.source is not None and self.watcher is not None and self.source.hub.synced(self.watcher)

    def progressed(self, source: WatchSource) -> None:
        """Sends a progress notification if the client has asked for notifications and the watch has no pending
        events."""
        if self.request.progress_notify and self.is_synced:
            self._call.send(source.encoded_header(source.revision) + self._encoded_id)

    def source_failed(self, problem: ClientError) -> None:
        if isinstance(problem, Compacted) and problem.compact_revision:
            self._stream.end_watch(self, compact_revision=problem.compact_revision)
        else:
            self._stream.end_watch(self, reason=problem.message)

    # From the hub

    def ready(self, watcher: Watcher) -> bool:
        return self._call.buffered_bytes < BUFFER_BYTES_MAX

    def events(self, watcher: Watcher, revision: int, parts: list[bytes], count: int) -> None:
        if self.source is not None and watcher is self.watcher:
            header = self.source.encoded_header(max(revision, self.source.store_revision))
            self._call.send_in_parts([header, self._encoded_id, *parts])

    def compacted(self, watcher: Watcher, compact_revision: int) -> None:
        """Moves the watch to a private source. The current source's log lacks the events that the watch needs, but the
        cluster may still have them.
        """
        if watcher is self.watcher:
            catching_up = self._stream.catch_up(self, watcher.next_revision)
            self.catching_up = asyncio.get_running_loop().create_task(catching_up)

    def too_large(self, watcher: Watcher, revision: int) -> None:
        raise AssertionError("the hub of a relay has no limit, because the events are in memory already")


class RelayedStream:
    """One watch stream of a client. Its requests are served sequentially, because clients match responses to requests
    by their order."""

    def __init__(self, relay: WatchRelay, call: StreamCall) -> None:
        self._relay = relay
        self.call = call
        self._token = token_of(call.metadata)
        self.requires_leader = requires_leader(call.metadata)
        self.watches: dict[int, RelayedWatch] = {}
        self._next_id = 0
        self._requests: asyncio.Queue[WatchRequest] = asyncio.Queue()
        self._serve_task = asyncio.get_running_loop().create_task(self._serve())
        relay.streams.add(self)

    def sources(self) -> set[WatchSource]:
        return {watch.source for watch in self.watches.values() if watch.source is not None}

    # From the client

    def message(self, data: bytes) -> None:
        try:
            self._requests.put_nowait(WatchRequest.FromString(data))
        except DecodeError as error:
            self.end(Status.INTERNAL, f"grpc: error unmarshalling request: {error}")

    def half_closed(self) -> None:
        """The client sends no more requests but still receives events."""

    def cancelled(self) -> None:
        self._close()

    def drained(self) -> None:
        for watch in self.watches.values():
            if watch.source is not None and watch.watcher is not None:
                watch.source.hub.resume(watch.watcher)

    async def _serve(self) -> None:
        try:
            while True:
                request = await self._requests.get()
                kind = request.WhichOneof("request_union")
                if kind == "create_request":
                    await self._create(request.create_request)
                elif kind == "cancel_request":
                    self._cancel(request.cancel_request.watch_id)
                elif kind == "progress_request":
                    await self._progress()
        except Exception as error:
            client_error = as_client_error(error)
            self.end(client_error.code, client_error.message)

    async def _create(self, request: WatchCreateRequest) -> None:
        key, range_end, start = request.key or b"\0", request.range_end, request.start_revision
        if range_end and range_end != b"\0" and key >= range_end:
            self._reject_create("mvcc: watcher range is empty")
            return
        if request.watch_id and request.watch_id in self.watches:
            self._reject_create("mvcc: duplicate watch ID provided on the WatchStream")
            return
        source = self._relay.open(self._token, key, range_end, start)
        source.users += 1  # keeps the source open until the watch is attached
        try:
            await source.ready()
            revision = await source.current_revision() if not start else source.revision
        except WatchCanceled as error:
            self._reject_create(error.reason)
            return
        except Compacted as error:
            watch = self._add(request)
            self._send(watch_id=watch.id, created=True)
            self.end_watch(watch, compact_revision=error.compact_revision)
            return
        except ClientError as error:
            self._reject_create(error.message)
            return
        finally:
            source.users -= 1
        watch = self._add(request)
        header = ResponseHeader(
            cluster_id=source.header.cluster_id,
            member_id=source.header.member_id,
            revision=max(revision, source.header.revision),
            raft_term=source.header.raft_term,
        )
        self._send(header=header, watch_id=watch.id, created=True)
        watch.attach(source, start or header.revision + 1)

    def _add(self, request: WatchCreateRequest) -> RelayedWatch:
        watch_id = request.watch_id
        if not watch_id:
            while self._next_id in self.watches:
                self._next_id += 1
            watch_id = self._next_id
            self._next_id += 1
        watch = self.watches[watch_id] = RelayedWatch(self, request, watch_id)
        return watch

    def _cancel(self, watch_id: int) -> None:
        watch = self.watches.get(watch_id)
        if watch is not None:
            revision = watch.source.revision if watch.source is not None else 0
            self.end_watch(watch, revision=revision)

    def end_watch(
        self, watch: RelayedWatch, *, revision: int = 0, compact_revision: int = 0, reason: str = ""
    ) -> None:
        if self.watches.pop(watch.id, None) is None:
            return
        if watch.catching_up is not None and watch.catching_up is not asyncio.current_task():
            watch.catching_up.cancel()
        watch.detach()
        self._send(
            header=ResponseHeader(revision=revision),
            watch_id=watch.id,
            canceled=True,
            compact_revision=compact_revision,
            cancel_reason=reason,
        )

    async def _progress(self) -> None:
        """Responds to a progress request with a revision up to which every watch of the stream has received its events.
        If a watch is behind, there is no response, as in etcd, and the client asks again."""
        sources = self.sources()
        revisions = [await source.current_revision() for source in sources]
        if revisions and all(watch.is_synced for watch in self.watches.values()):
            self._send(header=ResponseHeader(revision=min(revisions)), watch_id=NO_WATCH_ID)

    def _reject_create(self, reason: str) -> None:
        self._send(watch_id=NO_WATCH_ID, created=True, canceled=True, cancel_reason=reason)

    def _send(self, *, header: ResponseHeader | None = None, **fields: Any) -> None:
        self.call.send(WatchResponse(header=header or ResponseHeader(), **fields).SerializeToString())

    async def catch_up(self, watch: RelayedWatch, start_revision: int) -> None:
        """Attaches the watch to a private source, and moves it back to the shared source as soon as the shared source
        holds every event that the watch still needs."""
        watch.detach()
        private_source = self._relay.open_private(self._token, watch.key, watch.range_end, start_revision)
        try:
            await private_source.ready()
            watch.attach(private_source, start_revision)
            while watch.watcher is not None and watch.source is private_source:
                await private_source.current_revision()
                shared_source = self._relay.open(self._token, watch.key, watch.range_end, 0)
                next_revision = private_source.hub.next_revision(watch.watcher)
                has_events = shared_source.is_ready and next_revision >= shared_source.log.compact_revision
                if has_events and watch.is_synced:
                    watch.detach()
                    watch.attach(shared_source, next_revision)
                    break
                await asyncio.sleep(REJOIN_INTERVAL_S)
        except Compacted as problem:
            self.end_watch(watch, compact_revision=problem.compact_revision)
        except Exception as error:
            self.end_watch(watch, reason=as_client_error(error).message)
        finally:
            watch.catching_up = None
            await self._relay.close_source(private_source)

    # From the proxy

    def end(self, status: Status, text: str) -> None:
        self._close()
        self.call.finish(status, text)

    def _close(self) -> None:
        self._relay.streams.discard(self)
        self._serve_task.cancel()
        for watch in list(self.watches.values()):
            if watch.catching_up is not None:
                watch.catching_up.cancel()
            watch.detach()
        self.watches.clear()
