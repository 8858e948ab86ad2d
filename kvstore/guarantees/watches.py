"""Checks watches against the guarantees that etcd documents and verifies in its robustness tests (validate/watch.go),
and against a few more. A Violation names one of these properties:

ordered     revisions ascend
unique      no event is delivered twice
atomic      all events of a revision arrive in one response
reliable    no event is missing
filter      every event matches the range and the filters
prev_kv     an event has the previous version if and only if the watch requested it
content     an event has the right key, value and counters
start       no event is older than the requested start revision
bookmark    a progress notification is neither ahead of the delivered events nor below one of them
fragments   fragments add up to complete responses, and are sent only if the watch requested them
compaction  a watch is canceled for a compaction only if the compaction removed events that it still needed
created     the first response, and no other, confirms the creation
end         no response follows the cancellation
"""

from kvstore.guarantees.history import History, KeyValue, Received, Violation, WatchRecord, shorten
from kvstore.guarantees.model import from_proto, interval
from kvstore.guarantees.timeline import Timeline
from kvstore.pb.etcdserverpb_pb2 import WatchCreateRequest
from kvstore.pb.mvccpb_pb2 import Event


def check(history: History, timeline: Timeline) -> int:
    """Returns the number of events checked. Raises Violation."""
    return sum(_WatchCheck(watch, history, timeline).run() for watch in history.watches)


class _WatchCheck:
    """Checks the responses of one watch in order, and fails at the first one that violates a property."""

    def __init__(self, watch: WatchRecord, history: History, timeline: Timeline) -> None:
        self.watch = watch
        self.history = history
        self.timeline = timeline
        self.start, self.end = interval(watch.request.key or b"\0", watch.request.range_end)
        self.wants_puts = WatchCreateRequest.NOPUT not in watch.request.filters
        self.wants_deletes = WatchCreateRequest.NODELETE not in watch.request.filters
        self.start_revision = 0  # the first revision that the watch requested
        self.next_revision = 0  # the first revision whose events the watch has not received
        self.delivered_revision = 0  # the revision of the last event that the watch has received
        self.is_ended = False
        self.count = 0
        self.fragments: list[Event] = []  # events of a response whose last fragment has not come

    def run(self) -> int:
        for i, received in enumerate(self.watch.responses):
            response = received.response
            if self.is_ended:
                self.fail("end", f"after the cancellation: {response}")
            if i == 0:
                self.check_created(received)
            elif response.created:
                self.fail("created", "created twice")
            elif response.canceled:
                self.check_canceled(received)
            elif response.events:
                self.check_events(received)
            else:
                self.check_progress(received)
        if self.watch.complete and not self.is_ended:
            if self.fragments:
                self.fail("fragments", "the last fragment is missing")
            missing = self.expected(self.next_revision, self.timeline.revision)
            if self.next_revision and missing:
                self.fail("reliable", f"did not receive {missing[0]}")
        return self.count

    def fail(self, name: str, text: str) -> None:
        raise Violation(f"watch {name}", f"{self.watch.name} ({shorten(self.watch.request)}): {text}")

    def check_created(self, received: Received) -> None:
        response = received.response
        if not response.created:
            self.fail("created", f"the first response is {shorten(response)}")
        if response.canceled:
            self.is_ended = True
            return
        self.start_revision = self.next_revision = (
            self.watch.request.start_revision or response.header.revision + 1
        )

    def check_canceled(self, received: Received) -> None:
        self.is_ended = True
        compact_revision = received.response.compact_revision
        if received.response.events:
            self.fail("end", "events in the cancellation")
        if not compact_revision:
            return  # the client has canceled the watch
        if compact_revision <= self.next_revision:
            self.fail(
                "compaction",
                f"cancelled for {compact_revision}, but it needs events from {self.next_revision} on",
            )
        if not any(
            compaction.revision == compact_revision and compaction.order <= received.sent
            for compaction in self.history.compactions
        ):
            self.fail("compaction", f"cancelled for {compact_revision}, which was not compacted")

    def check_progress(self, received: Received) -> None:
        revision = received.response.header.revision
        if self.fragments:
            self.fail("fragments", "progress between two fragments")
        if revision < self.start_revision - 1:
            self.fail("bookmark", f"progress {revision}, but the watch starts at {self.start_revision}")
        if revision < self.delivered_revision:
            self.fail("bookmark", f"progress {revision} came after an event of {self.delivered_revision}")
        missing = self.expected(self.next_revision, revision)
        if missing:
            self.fail("bookmark", f"progress {revision} came before {missing[0]}")
        if revision > self.timeline.revision:
            self.fail("bookmark", f"progress {revision}, but the last revision is {self.timeline.revision}")
        self.next_revision = max(self.next_revision, revision + 1)

    def check_events(self, received: Received) -> None:
        response = received.response
        self.fragments += response.events
        if response.fragment:
            if not self.watch.request.fragment:
                self.fail("fragments", "received without a request for fragments")
            return
        events, self.fragments = self.fragments, []
        revisions = [event.kv.mod_revision for event in events]
        if sorted(revisions) != revisions:
            self.fail("ordered", f"{revisions}")
        if revisions[0] < self.start_revision:
            self.fail("start", f"revision {revisions[0]}, but the watch starts at {self.start_revision}")
        if revisions[0] < self.next_revision:
            self.fail("unique", f"revision {revisions[0]} again, expected {self.next_revision}")
        last = revisions[-1]
        if response.header.revision < last:
            self.fail("ordered", f"the header has revision {response.header.revision}, the last event {last}")
        expected = self.expected(self.next_revision, last)
        actual = [from_proto(event.kv) for event in events]
        if actual != expected:
            self.fail_difference(actual, expected)
        for event, kv in zip(events, expected, strict=True):
            self.check_event(event, kv, received)
        self.delivered_revision, self.next_revision = last, last + 1
        self.count += len(events)

    def fail_difference(self, actual: list[KeyValue], expected: list[KeyValue]) -> None:
        """Raises the Violation that explains why the events `actual` differ from the events `expected`."""
        for kv in actual:
            if actual.count(kv) > 1:
                self.fail("unique", f"{kv} twice")
        actual_ids = {(kv.mod_revision, kv.key) for kv in actual}
        missing = [kv for kv in expected if (kv.mod_revision, kv.key) not in actual_ids]
        if missing:
            is_partial = any(kv.mod_revision == missing[0].mod_revision for kv in actual)
            self.fail("atomic" if is_partial else "reliable", f"{missing[0]} is missing")
        expected_ids = {(kv.mod_revision, kv.key) for kv in expected}
        extra = [kv for kv in actual if (kv.mod_revision, kv.key) not in expected_ids]
        if extra:
            self.fail("filter", f"{extra[0]}")
        i = next(i for i, (one, other) in enumerate(zip(actual, expected, strict=True)) if one != other)
        self.fail("content", f"{actual[i]} instead of {expected[i]}")

    def check_event(self, event: Event, kv: KeyValue, received: Received) -> None:
        if (event.type == Event.DELETE) != kv.deleted:
            self.fail("content", f"{shorten(event)} for {kv}")
        has_prev = event.HasField("prev_kv")
        if not self.watch.request.prev_kv:
            if has_prev:
                self.fail("prev_kv", f"{shorten(event)}, but the watch did not request it")
            return
        previous = self.timeline.version_at(kv.key, kv.mod_revision - 1)
        if not has_prev:
            if previous is not None and kv.mod_revision > self.compact_revision_at(received.sent):
                self.fail("prev_kv", f"{shorten(event)} does not contain {previous}")
        elif from_proto(event.prev_kv) != previous:
            self.fail("prev_kv", f"{shorten(event)} instead of {previous}")

    def compact_revision_at(self, order: int) -> int:
        return max(
            (compaction.revision for compaction in self.history.compactions if compaction.order <= order),
            default=0,
        )

    def expected(self, first: int, last: int) -> list[KeyValue]:
        """Returns the events that the watch must receive for revisions first to last."""
        events = []
        for revision in self.timeline.between(first, last):
            for kv in revision.events:
                if kv.key < self.start or (self.end is not None and kv.key >= self.end):
                    continue
                if self.wants_deletes if kv.deleted else self.wants_puts:
                    events.append(kv)
        return events
