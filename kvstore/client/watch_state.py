"""The state of one watch: which revision comes next, which events to deliver, and when to give up. Pure.

feed() takes each response of the current stream, and returns the batches to deliver and any failure of the watch.
After a stream is lost, create_request() returns the request that resumes the watch on a new stream.

These invariants hold across reconnections:
- next_revision is the first revision of which no event has been delivered, or 0 if that is not yet known.
- A batch contains all events of its revisions, and revisions only increase, so no event is lost or duplicated.
- next_revision is known from the first `created` response or start_after() on, so a watch without a start revision
  misses nothing while its stream is being replaced.
"""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field
from operator import attrgetter

from kvstore.client.errors import ClientError, Compacted, NoLeader, StoreReplaced, WatchCanceled, from_reason
from kvstore.client.results import Header, RangeResult, WatchBatch, event, header
from kvstore.client.rpc.permissions import advise
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.rpc import RESUME_POINT_ID

NO_LEADER = "etcdserver: no leader"
_ALL_WATCHES = -1  # the watch ID of a response to a progress request; a periodic notification names its watch
COMPACTED = "etcdserver: mvcc: required revision has been compacted"
_revision_of = attrgetter("kv.mod_revision")

type LastChange = tuple[bytes, int, bytes | None]
"""The key, revision and value of an event, with None for a deletion. Readers may modify the event itself."""


@dataclass(slots=True, kw_only=True)
class RawBatch(WatchBatch):
    """A batch whose events are only in `response`, because converting them would take longer than printing them."""

    response: pb.WatchResponse


@dataclass(slots=True)
class Step:
    """The result of one response. A `failure` ends the watch, unless `failure.elsewhere` is true, in which case the
    watch resumes on another member."""

    batches: Sequence[WatchBatch] = ()
    failure: ClientError | None = None


@dataclass(slots=True, eq=False)
class WatchState:
    """The progress of one watch. `request` is the user's request, in which a start_revision of 0 means that the watch
    starts now."""

    request: pb.WatchCreateRequest
    is_raw: bool = False
    """Whether events are delivered as RawBatch."""
    next_revision: int = field(init=False)
    created_revision: int = field(init=False, default=0)
    """The store's revision when the watch started; 0 until the first confirmation."""
    header: Header = field(init=False, default_factory=Header)
    """The header of the first response that confirmed the watch."""
    is_created: bool = field(init=False, default=False)
    """Whether the current stream has confirmed the watch."""
    seen_revision: int = field(init=False, default=0)
    """A revision that the store is known to have reached. Unlike next_revision, it is never in the future."""
    requested_progress: WatchBatch | None = field(default=None, init=False)
    """The latest progress batch if it responded to a request, and None if it was a periodic notification."""
    last_change: LastChange | None = field(default=None, init=False)
    """The last delivered event, unless the watch has filters, which may hide a later change in the same revision."""
    _requested_revision: int = field(init=False, default=0)
    """The start revision that the current stream has asked for."""
    _incomplete: pb.WatchResponse | None = field(init=False, default=None)
    """Events of one revision whose other fragments are still to come."""

    def __post_init__(self) -> None:
        self.next_revision = self.request.start_revision

    def create_request(self) -> pb.WatchRequest:
        """Returns the request that starts or resumes the watch on a new stream. Fragments of an incomplete revision are
        dropped, because the server sends them again."""
        self._incomplete = None
        self.is_created = False
        request = pb.WatchCreateRequest()
        request.CopyFrom(self.request)
        request.start_revision = self._requested_revision = self.next_revision
        request.fragment = True
        return pb.WatchRequest(create_request=request)

    def start_after(self, revision: int) -> None:
        """Makes the watch deliver every change after `revision`, unless it already has a starting point."""
        if not self.next_revision:
            self.next_revision, self.seen_revision = revision + 1, revision

    def starts_too_late(self, response: pb.WatchResponse) -> bool:
        """Returns whether `response` confirms a stream that was opened before start_after(), and would skip changes."""
        is_confirmation = response.created and not response.canceled
        return is_confirmation and self._requested_revision < self.next_revision <= response.header.revision

    def feed(self, response: pb.WatchResponse) -> Step:
        if response.canceled:
            return Step(failure=advise(_cancellation(response), "Watch", self.request))
        if response.created:
            self.is_created = True
            self.start_after(response.header.revision)
            if not self.created_revision:
                self.created_revision = self.seen_revision = self.seen_revision or response.header.revision
                self.header = header(response.header)
            return Step()
        head = header(response.header)
        if response.events or self._incomplete is not None:
            return Step(self._events(response, head))
        return Step(self._progress(head, response.watch_id))

    def _events(self, response: pb.WatchResponse, head: Header) -> Sequence[WatchBatch]:
        """Returns the events of all complete revisions. If more fragments follow, the last revision is held back."""
        is_fragment = response.fragment
        if self._incomplete is not None:
            self._incomplete.MergeFrom(response)
            response, self._incomplete = self._incomplete, None
        events = response.events
        if events and events[0].kv.mod_revision < self.next_revision:
            del events[: bisect_left(events, self.next_revision, key=_revision_of)]
        if is_fragment and events:
            split = bisect_left(events, events[-1].kv.mod_revision, key=_revision_of)
            if not split:
                self._incomplete = response
                return ()
            self._incomplete = pb.WatchResponse(events=events[split:])
            del events[split:]
        if not events:
            return ()
        # While a watch is catching up, the header's revision is ahead of the events, so resume after the last event.
        revision = events[-1].kv.mod_revision
        self.next_revision, self.seen_revision = revision + 1, max(self.seen_revision, revision)
        if not self.request.filters:
            last = events[-1]
            self.last_change = last.kv.key, revision, None if last.type == last.DELETE else last.kv.value
        if self.is_raw:
            response.watch_id, response.fragment = 0, False
            return (RawBatch(revision, [], header=head, response=response),)
        return (WatchBatch(revision, [event(message) for message in events], header=head),)

    def _progress(self, head: Header, watch_id: int) -> Sequence[WatchBatch]:
        """Handles a progress notification. A notification that is older than the delivered events comes from a lagging
        member, and is ignored."""
        if head.revision < self.next_revision - 1 or not self.is_created:
            return ()
        self.next_revision, self.seen_revision = head.revision + 1, max(self.seen_revision, head.revision)
        if watch_id == RESUME_POINT_ID:  # A reader that waits for the next batch expects an event.
            return ()
        batch = WatchBatch(head.revision, [], is_progress=True, header=head)
        self.requested_progress = batch if watch_id == _ALL_WATCHES else None
        return (batch,)


def replacement(seen_revision: int, cluster_id: int, current: Header) -> StoreReplaced | None:
    """Returns an error if the response header `current` shows that the store was replaced: the header's revision is
    below `seen_revision`, or its cluster ID differs from `cluster_id`.
    The result is reliable only for the header of a linearizable read, because a member may lag behind."""
    if current.revision < seen_revision:
        reason = f"the store went back from revision {seen_revision} to {current.revision}"
    elif cluster_id and current.cluster_id and current.cluster_id != cluster_id:
        reason = f"the store's cluster ID changed from {cluster_id:x} to {current.cluster_id:x}"
    else:
        return None
    return _replaced(reason, current)


def contradiction(delivered: LastChange, stored: RangeResult) -> StoreReplaced | None:
    """Returns an error if `stored`, a read of the event's key at the event's revision, shows another history. A store
    that was wiped and filled again can have the same cluster ID and a higher revision."""
    _, revision, value = delivered
    if [(kv.mod_revision, kv.value) for kv in stored.kvs] == ([] if value is None else [(revision, value)]):
        return None
    return _replaced(f"the store's history differs at revision {revision}", stored.header)


def _replaced(reason: str, current: Header) -> StoreReplaced:
    return StoreReplaced(
        f"{reason}: it was restored or replaced", compact_revision=current.revision, header=current
    )


def _cancellation(response: pb.WatchResponse) -> ClientError:
    reason = response.cancel_reason
    if response.compact_revision or COMPACTED in reason:
        return Compacted(reason, compact_revision=response.compact_revision, header=header(response.header))
    if NO_LEADER in reason:
        return NoLeader(reason)
    refusal = from_reason(reason)
    if refusal is not None:
        return refusal
    return WatchCanceled(reason, refused=response.created, header=header(response.header))
