"""etcdserverpb.Watch: many watches on one stream, which get their events from the hub
(kvstore/member/state/watch/hub.py).

    created ─► events* ─► canceled          ids are the client's, or 0, 1, 2, … per stream

`created` responses are in the order of the requests, because clients match them by order. The events of one revision
are in one response, unless the client allows fragments. Memory for slow clients is bounded: above BUFFER_BYTES_MAX the
hub stops sending, and reads history again when the client has caught up.
"""

from collections.abc import Iterator
from random import Random
from time import perf_counter
from typing import Final

from google.protobuf.message import DecodeError

from kvstore import errors
from kvstore.errors import status_of
from kvstore.member.api.context import Context
from kvstore.member.api.tokens import PasswordChanged
from kvstore.member.state.auth.store import Access, Identity
from kvstore.member.state.encoding.protobuf import varint
from kvstore.member.state.watch.watcher import Watcher
from kvstore.pb.etcdserverpb_pb2 import WatchCreateRequest, WatchRequest
from kvstore.rpc import RESUME_POINT_ID, WANTS_RESUME_POINTS, Methods, Status, StreamCall, StreamMethod
from kvstore.shared.meters import WatchMeter
from kvstore.transport.wire.accounts import SMALL_BYTES

BUFFER_BYTES_MAX: Final = 4 << 20
WATCHES_PER_STREAM_MAX: Final = 100_000
WATCH_BYTES: Final = 1 << 10
"""The memory of a watch, without its keys."""
NO_ID: Final = -1
_PROGRESS_CHECK_FRACTION: Final = 0.01
"""The time between two checks for idle watches, as a fraction of the progress notification interval."""
SENDS_PER_SAMPLE: Final = 16
"""Only one in this many event responses is timed for the metrics."""
SOCKET_WRITE_ITEMS: Final = 3
"""The extra budget items that a response costs if it goes to a different connection than the previous one. Each
connection needs a socket write of about 20 µs after the step, and Raft messages wait for those writes."""
_CACHED_RESPONSE_BYTES_MAX: Final = 64 << 10
"""The size in bytes up to which the last event response is cached. A larger response would hold memory for too long."""
_CREATED, _CANCELED, _FRAGMENT = b"\x18\x01", b"\x20\x01", b"\x38\x01"
"""Encoded fields of a WatchResponse, each set to true."""
_WATCH_ID_TAG: Final = b"\x10"
_COMPACT_REVISION_TAG: Final = b"\x28"
_CANCEL_REASON_TAG: Final = b"\x32"
CODE_NAMES: Final = {
    Status.INVALID_ARGUMENT: "InvalidArgument",
    Status.PERMISSION_DENIED: "PermissionDenied",
    Status.UNAUTHENTICATED: "Unauthenticated",
}
"""grpc-go's status names, which etcd uses in the cancel reason of a rejected watch."""


class WatchService:
    """Tracks all watch streams, schedules their progress notifications and rechecks their permissions."""

    def __init__(self, context: Context, random: Random) -> None:
        self.context = context
        self._random = random
        self._streams: dict[int, WatchStream] = {}
        self._next_stream = 0
        self.unchecked: dict[int, WatchStream] = {}
        """The streams that were open when permissions changed, and are not checked yet."""
        self.fragment_bytes = context.config.max_request_bytes + (512 << 10)
        self._progress_interval_s = context.config.watch_progress_notify_interval_s
        self._next_progress_check = 0.0  # the time of the next check for idle watches
        self._compact_revision = context.machine.compact_revision
        self.meter = WatchMeter()
        self.sends = 0
        # The last event response. Watchers of one key usually have separate streams and get identical bytes.
        self.last_events = self.last_response = b""
        self.last_revision = self.last_id = 0
        self.last_connection = 0  # the hash of the connection that has received the last event response
        self.budget = context.machine.scheduler.budget
        context.guard.changed.append(self._permissions_changed)

    def methods(self) -> Methods:
        return {"/etcdserverpb.Watch/Watch": StreamMethod(self.open)}

    def open(self, call: StreamCall) -> WatchStream:
        self._next_stream += 1
        stream = self._streams[self._next_stream] = WatchStream(self, call, self._next_stream)
        return stream

    def closed(self, number: int) -> None:
        self._streams.pop(number, None)
        self.unchecked.pop(number, None)

    def response(self, watch_id: int, revision: int, events: bytes) -> bytes:
        """Returns an encoded WatchResponse, and caches it for the next watcher."""
        id_field = _WATCH_ID_TAG + varint(watch_id) if watch_id else b""
        response = self.context.headers.encode(revision) + id_field + events
        if len(response) <= _CACHED_RESPONSE_BYTES_MAX:
            self.last_events, self.last_response = events, response
            self.last_revision, self.last_id = revision, watch_id
        return response

    def _permissions_changed(self) -> None:
        """Rechecks the streams a few at a time. A stream that is about to receive events is checked immediately."""
        self.unchecked = dict(self._streams) if self.context.auth.enabled else {}
        self.context.machine.scheduler.for_each(
            list(self.unchecked.values()), lambda stream: stream.check_permissions()
        )

    def tick(self) -> None:
        """Sends the progress notifications that are due."""
        now = self.context.now()
        if self.context.machine.compact_revision != self._compact_revision:
            # A client whose last revision is compacted could not resume, even if it has missed nothing.
            self._compact_revision = self.context.machine.compact_revision
            self.context.machine.scheduler.for_each(
                list(self._streams.values()), lambda stream: stream.send_resume_point()
            )
        elif now >= self._next_progress_check:  # not every tick: checking ten thousand streams takes 2 ms
            self._next_progress_check = now + self._progress_interval_s * _PROGRESS_CHECK_FRACTION
            self.context.machine.scheduler.for_each(
                list(self._streams.values()), lambda stream: stream.notify_progress(now)
            )

    def announce_stop(self) -> None:
        """Sends resume points before the member stops, so that a compaction during the restart does not end
        the watches of keys that have not changed."""
        for stream in list(self._streams.values()):
            stream.send_resume_point()

    def progress_after(self, now: float) -> float:
        """Returns when an idle watch's next progress notification is due: after the configured interval, plus a jitter
        of up to a tenth of it. The random part is slightly smaller, because tick() adds a delay of its own."""
        return now + self._progress_interval_s * (
            1 + (0.1 - _PROGRESS_CHECK_FRACTION) * self._random.random()
        )

    @property
    def stream_count(self) -> int:
        return len(self._streams)

    @property
    def watchers(self) -> int:
        return sum(len(stream.watches) for stream in self._streams.values())


class Watch:
    """One watch of a stream, which receives events from the hub. Delivering an event touches few other objects, because
    with thousands of watches those objects are not in the CPU cache."""

    __slots__ = (
        "_call",
        "_connection",
        "_is_waiting",
        "_service",
        "_stream",
        "fragment",
        "id",
        "key",
        "progress_at",
        "range_end",
        "watcher",
    )

    def __init__(
        self,
        stream: WatchStream,
        watch_id: int,
        key: bytes,
        range_end: bytes,
        *,
        fragment: bool,
        progress_at: float | None,
    ) -> None:
        self._stream = stream
        self._service = stream.service
        self._call = stream.call
        self._connection = hash(stream.call.client)
        self.id = watch_id
        self.key = key
        self.range_end = range_end
        self.fragment = fragment
        self.progress_at = progress_at
        self.watcher: Watcher | None = None
        self._is_waiting = False  # for memory

    @property
    def memory_bytes(self) -> int:
        return WATCH_BYTES + 2 * (len(self.key) + len(self.range_end))

    # From the hub

    def ready(self, watcher: Watcher, size: int) -> bool:
        if self._is_waiting or self._call.buffered_bytes >= BUFFER_BYTES_MAX:
            return False
        if size > SMALL_BYTES and not self._service.context.client_memory.has_room(size):
            self._is_waiting = True
            self._service.context.client_memory.wait(size, self._call, self._resume, is_stream=True)
        return not self._is_waiting

    def _resume(self) -> None:
        self._is_waiting = False
        if self.watcher is not None:
            self._service.context.machine.hub.resume(self.watcher)

    def events(self, watcher: Watcher, revision: int, parts: list[bytes], count: int) -> None:
        service = self._service
        if service.unchecked:
            self._stream.check_permissions()
        if self.watcher is None:
            return
        if self.progress_at is not None:
            self.progress_at = service.progress_after(service.context.now())
        if watcher.behind:
            # As in etcd, events from history have the store's current revision in the header. If the
            # header's revision were lower than in the `created` response, clients would conclude that the store had
            # been restored to an older state.
            revision = service.context.machine.revision
        if self._connection != service.last_connection:
            service.last_connection = self._connection
            service.budget.charge(SOCKET_WRITE_ITEMS)
        service.sends += 1
        began = 0.0 if service.sends % SENDS_PER_SAMPLE else perf_counter()
        if len(parts) > 1:
            head = service.response(self.id, revision, b"")
            send_events(self._call, head, parts, service.fragment_bytes if self.fragment else None)
        elif (
            parts[0] is service.last_events
            and self.id == service.last_id
            and revision == service.last_revision
        ):
            self._call.send(service.last_response)
        else:
            self._call.send(service.response(self.id, revision, parts[0]))
        if began:
            seconds = perf_counter() - began
            service.meter.events.observe(seconds, SENDS_PER_SAMPLE)
            service.meter.per_event.observe(seconds / max(1, count), SENDS_PER_SAMPLE)

    def compacted(self, watcher: Watcher, compact_revision: int) -> None:
        self._stream.compacted(self, compact_revision)

    def too_large(self, watcher: Watcher, revision: int) -> None:
        self._stream.cancel_with_reason(
            self,
            f"kvstore: the previous values of revision {revision} do not fit into the member's memory; watch without"
            " prev_kv, or raise the member's memory limit",
        )


class WatchStream:
    """One client's Watch stream. It creates and cancels watches, and responds to progress requests."""

    def __init__(self, service: WatchService, call: StreamCall, number: int) -> None:
        self.service = service
        self._context = service.context
        self._hub = service.context.machine.hub
        self.call = call
        self._number = number
        self._next_id = 0
        self._ended = False  # the server has ended the stream: further requests are ignored
        self.watches: dict[int, Watch] = {}
        self._identity: Identity | None = None  # the user, cached after the first authentication

    # From the client

    def message(self, data: bytes) -> None:
        if self._ended:
            return
        try:
            request = WatchRequest.FromString(data)
        except DecodeError as error:
            self._finish(*status_of(errors.MalformedRequest(error)))
            return
        kind = request.WhichOneof("request_union")
        began = perf_counter()
        if kind == "create_request":
            self._create(request.create_request)
        elif kind == "cancel_request":
            self._cancel(request.cancel_request.watch_id)
        elif kind == "progress_request":
            self._progress()
            self.service.meter.progress.observe(perf_counter() - began)
            return
        self.service.meter.control.observe(perf_counter() - began)

    def half_closed(self) -> None:
        """The client sends no more requests but still receives events, as curl does through the gateway."""

    def cancelled(self) -> None:
        self._close()

    def drained(self) -> None:
        for watch in list(self.watches.values()):
            if watch.watcher is not None:
                self._hub.resume(watch.watcher)

    def _create(self, request: WatchCreateRequest) -> None:
        key, range_end = request.key or b"\0", request.range_end
        watch_id, reason = request.watch_id, ""
        if range_end and range_end != b"\0" and key >= range_end:
            reason = "mvcc: watcher range is empty"
        elif request.start_revision < 0:
            reason = errors.Compacted.text
        elif self._context.auth.enabled and (refusal := self._refusal(key, range_end)) is not None:
            reason = f"rpc error: code = {CODE_NAMES[refusal.status]} desc = {refusal.text}"
        elif watch_id and watch_id in self.watches:
            reason = "mvcc: duplicate watch ID provided on the WatchStream"
        elif len(self.watches) >= WATCHES_PER_STREAM_MAX:
            reason = errors.TooManyRequests.text
        revision = self._context.machine.revision
        if reason:
            tail = _CREATED + _CANCELED + _CANCEL_REASON_TAG + varint(len(reason)) + reason.encode()
            self._send(NO_ID, revision, tail)
            return
        if not watch_id:
            while self._next_id in self.watches:
                self._next_id += 1
            watch_id = self._next_id
            self._next_id += 1
        now = self._context.now()
        progress_at = self.service.progress_after(now) if request.progress_notify else None
        watch = Watch(self, watch_id, key, range_end, fragment=request.fragment, progress_at=progress_at)
        self.call.keep(watch.memory_bytes)
        self._send(watch_id, revision, _CREATED)
        if self.call.cancelled:  # to free memory
            return
        self.watches[watch_id] = watch
        filters = request.filters
        watch.watcher = self._hub.watch(
            key,
            range_end,
            request.start_revision,
            no_put=WatchCreateRequest.NOPUT in filters,
            no_delete=WatchCreateRequest.NODELETE in filters,
            prev_kv=request.prev_kv,
            sink=watch,
        )

    def _access(self) -> Access | errors.StoreError:
        """Returns the user's permissions, or an error. The user stays the same while the stream is open, even if the
        token expires."""
        guard = self._context.guard
        try:
            self._identity = guard.stream_identity(self.call, self._identity)
            return guard.access(self._identity)
        except errors.StoreError as error:
            return error

    def _refusal(self, key: bytes, range_end: bytes) -> errors.StoreError | None:
        """Returns the reason why the user may not watch this range, or None if the watch is allowed."""
        access = self._access()
        if isinstance(access, errors.StoreError):
            return access
        return None if access.may_read(key, range_end) else errors.PermissionDenied()

    def check_permissions(self) -> None:
        """Cancels the watches for which the user no longer has permission, including watches created before
        authentication was enabled. Does nothing unless permissions have changed since the last call."""
        if self.service.unchecked.pop(self._number, None) is None or not self._context.auth.enabled:
            return
        access = self._access()
        if isinstance(access, PasswordChanged):
            # This cannot wait, because the hub may be about to send events.
            for watch in list(self.watches.values()):
                self._remove(watch)
            # etcd's clients log in again and resume their watches only after this status.
            self._finish(Status.UNAVAILABLE, access.text)
            return
        if isinstance(access, errors.StoreError):
            forbidden_watches, text = list(self.watches.values()), access.text
        else:
            text = errors.PermissionDenied.text
            forbidden_watches = [
                watch for watch in self.watches.values() if not access.may_read(watch.key, watch.range_end)
            ]
        for watch in forbidden_watches:
            self.cancel_with_reason(watch, text)

    def cancel_with_reason(self, watch: Watch, reason: str) -> None:
        self._remove(watch)
        tail = _CANCELED + _CANCEL_REASON_TAG + varint(len(reason)) + reason.encode()
        self._send(watch.id, self._context.machine.revision, tail)

    def _cancel(self, watch_id: int) -> None:
        watch = self.watches.get(watch_id)
        if watch is None:
            return
        self._remove(watch)
        self._send(watch_id, self._context.machine.revision, _CANCELED)

    def _progress(self, watch_id: int = NO_ID) -> None:
        """Responds to a progress request, once for the entire stream, if every watch has been sent all events up to the
        current revision (etcd issue 15220). Otherwise no response is sent, and the client retries."""
        if all(w.watcher is not None and self._hub.synced(w.watcher) for w in self.watches.values()):
            self._send(watch_id, self._context.machine.revision, b"")

    def compacted(self, watch: Watch, compact_revision: int) -> None:
        """Cancels the watch. The response has neither a revision in its header nor a reason, as in etcd."""
        watch.watcher = None
        self._remove(watch)
        self._send(watch.id, 0, _CANCELED + _COMPACT_REVISION_TAG + varint(compact_revision))

    # From the service

    def send_resume_point(self) -> None:
        if self.watches and WANTS_RESUME_POINTS in self.call.metadata:
            self._progress(RESUME_POINT_ID)

    def notify_progress(self, now: float) -> None:
        for watch in self.watches.values():
            if watch.progress_at is None or watch.progress_at > now or watch.watcher is None:
                continue
            if self._hub.synced(watch.watcher):
                watch.progress_at = self.service.progress_after(now)
                self._send(watch.id, self._context.machine.revision, b"")

    def _send(self, watch_id: int, revision: int, tail: bytes) -> None:
        id_field = _WATCH_ID_TAG + varint(watch_id) if watch_id else b""
        self.call.send(self._context.headers.encode(revision) + id_field + tail)

    def _remove(self, watch: Watch) -> None:
        if self.watches.pop(watch.id, None) is not None:
            self.call.keep(-watch.memory_bytes)
        self._drop(watch)

    def _drop(self, watch: Watch) -> None:
        if watch.watcher is not None:
            self._hub.cancel(watch.watcher)
            watch.watcher = None  # breaks the reference cycle

    def _finish(self, status: int, text: str) -> None:
        self._close()
        self._ended = True
        self.call.finish(status, text)

    def _close(self) -> None:
        self.service.closed(self._number)
        watches, self.watches = list(self.watches.values()), {}
        if self._context.client_memory.accounts.is_checking:
            # Other clients could add watches faster than a job drops them.
            for watch in watches:
                self._drop(watch)
        else:
            self._context.machine.scheduler.for_each(watches, self._drop)


def send_events(call: StreamCall, head: bytes, parts: list[bytes], fragment_bytes: int | None) -> None:
    """Sends events in one response, or in fragments if `fragment_bytes` is set. `head` has the other fields."""
    fragments: list[list[bytes]] = []
    if fragment_bytes is not None and len(parts) > 1:
        *fragments, parts = _fragments(parts, fragment_bytes)
    first, *further = [[head + _FRAGMENT, *fragment] for fragment in fragments] + [[head, *parts]]
    call.send_in_parts(first, *further)


def _fragments(parts: list[bytes], size_max: int) -> Iterator[list[bytes]]:
    """Splits events into fragments of at most `size_max` bytes. An event that is larger gets a fragment to itself."""
    start = size = 0
    for at, part in enumerate(parts):
        if size and size + len(part) > size_max:
            yield parts[start:at]
            start, size = at, 0
        size += len(part)
    yield parts[start:]
