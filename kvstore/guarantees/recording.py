"""Records the requests and responses of real clients as a history for the checkers.

RPCs are recorded where the client library passes them to the network, so the RPCs of recipes (locks, lease
sessions) are included. The moment at which a real cluster creates a revision cannot be observed. Each
revision is therefore assigned the latest moment that the responses allow: just before the first response that
reveals (mentions) the revision.

Moments and *orders* are sequence numbers of events, as in history.py.
"""

import time
from collections.abc import Awaitable, Callable, Iterable
from multiprocessing.sharedctypes import Synchronized
from typing import Any

from kvstore.client import Client
from kvstore.client.errors import ClientError, StoreReplaced
from kvstore.client.rpc.methods import LEASE_KEEP_ALIVE, WATCH
from kvstore.guarantees.history import (
    FOREVER,
    Compaction,
    History,
    KeyValue,
    LeaseEnd,
    LeaseStart,
    Operation,
    Received,
    Renewal,
    Revision,
    Violation,
    WatchRecord,
)
from kvstore.guarantees.linearizability import makes_revision
from kvstore.guarantees.model import from_proto
from kvstore.guarantees.timeline import FIRST_REVISION
from kvstore.pb import etcdserverpb_pb2 as pb

RECORDED = (
    pb.RangeRequest,
    pb.PutRequest,
    pb.DeleteRangeRequest,
    pb.TxnRequest,
    pb.CompactionRequest,
    pb.LeaseGrantRequest,
    pb.LeaseRevokeRequest,
)
UNKNOWN = "unknown"
ANY = -1
"""A placeholder that matches any create revision."""
Events = tuple[KeyValue, ...]


class Recording:
    """Records the RPCs, watches and lease renewals of clients, and builds a History from them.

    Observed events get even sequence numbers, and the revisions between them get odd ones. `answers` is a shared
    counter of successful RPCs."""

    def __init__(self, answers: Synchronized[int] | None = None) -> None:
        self._answers = answers
        self.operations: list[Operation] = []
        self.watches: list[WatchRecord] = []
        self.open_watches: dict[int, WatchRecord] = {}  # id of the record -> record
        self.renewals: list[Renewal] = []
        self.terms: set[int] = set()  # the Raft terms seen; each election adds one
        self._times_s: list[float] = []

    def next_order(self) -> int:
        """Returns the sequence number for an event that is happening now, and records its time."""
        self._times_s.append(time.monotonic())
        return 2 * len(self._times_s)

    def seconds(self, order: int) -> float:
        """Returns the time of an observed event. A revision has the time of the event that follows it."""
        return self._times_s[(order - 1) // 2]

    def attach(self, client: Client, name: str) -> Client:
        """Records the RPCs of this client, which must be used only in the running event loop."""
        caller: Any = client.caller
        caller.read = self._unary(caller.read, name)
        caller.write = self._unary(caller.write, name)
        open_stream = caller.open_stream

        def recorded_open_stream(endpoint: Any, method: Any, *arguments: Any) -> Any:
            stream = open_stream(endpoint, method, *arguments)
            if method is WATCH:
                self._record_watch(stream, f"{name} at {endpoint.name}")
            elif method is LEASE_KEEP_ALIVE:
                self._record_renewals(stream)
            return stream

        caller.open_stream = recorded_open_stream
        return client

    def _unary(self, call: Callable[..., Awaitable[Any]], name: str) -> Callable[..., Awaitable[Any]]:
        async def recorded(method: Any, request: Any, **settings: Any) -> Any:
            if not isinstance(request, RECORDED):
                return await call(method, request, **settings)
            order = self.next_order()
            operation = Operation(name, order, FOREVER, request, error=UNKNOWN, invoked_s=self.seconds(order))
            self.operations.append(operation)
            try:
                response = await call(method, request, **settings)
            except ClientError as error:
                # A revocation is retried, so "not found" may mean that an earlier attempt succeeded.
                if error.definite and not isinstance(request, pb.LeaseRevokeRequest):
                    operation.error, operation.returned = type(error).__name__, self.next_order()
                raise
            operation.error, operation.returned = "", self.next_order()
            operation.returned_s = self.seconds(operation.returned)
            operation.revision = response.header.revision
            self.terms.add(response.header.raft_term)
            operation.response = type(response)()
            operation.response.CopyFrom(response)
            operation.response.ClearField("header")
            if self._answers is not None:
                self._answers.value += 1
            return response

        return recorded

    def _record_watch(self, stream: Any, name: str) -> None:
        write, read, close, cancel = stream.write, stream.read, stream.close, stream.cancel
        records: list[WatchRecord] = []

        async def recorded_write(request: pb.WatchRequest) -> None:
            if request.HasField("create_request"):
                record = WatchRecord(name, request.create_request, self.next_order())
                records.append(record)
                self.watches.append(record)
                self.open_watches[id(record)] = record
            await write(request)

        async def recorded_read(timeout_s: float | None) -> pb.WatchResponse:
            try:
                response: pb.WatchResponse = await read(timeout_s)
            except ClientError:
                mark_ended()
                raise
            records[0].responses.append(Received(response, self.next_order()))
            return response

        def mark_ended() -> None:
            for record in records:
                self.open_watches.pop(id(record), None)

        async def recorded_close() -> None:
            mark_ended()
            await close()

        def recorded_cancel() -> None:
            mark_ended()
            cancel()

        stream.write, stream.read = recorded_write, recorded_read
        stream.close, stream.cancel = recorded_close, recorded_cancel

    def _record_renewals(self, stream: Any) -> None:
        write, read = stream.write, stream.read
        sent: list[int] = []

        async def recorded_write(request: pb.LeaseKeepAliveRequest) -> None:
            sent.append(self.next_order())
            await write(request)

        async def recorded_read(timeout_s: float | None) -> pb.LeaseKeepAliveResponse:
            response: pb.LeaseKeepAliveResponse = await read(timeout_s)
            sent_order, response_order = sent.pop(0), self.next_order()
            self.renewals.append(
                Renewal(
                    response.ID,
                    max(response.TTL, 0),
                    sent_order,
                    response_order,
                    self.seconds(sent_order),
                    self.seconds(response_order),
                )
            )
            return response

        stream.write, stream.read = recorded_write, recorded_read

    # The history

    def history(self, log: dict[int, Events], *, shared: bool = False) -> History:
        """Builds the history. `log` contains every revision that the cluster has at the end of the run.

        If `shared` is true, `log` contains only the revisions of the recorded clients, and any other revision in a
        response was written by an unrelated client."""
        self.next_order()  # for revisions that appear in no response
        if shared:
            revealed = (number for number in self._first_reveals({}) if number > FIRST_REVISION)
            log = {**dict.fromkeys(revealed, ()), **log}
        ends = self._lease_ends(log)
        orders = self._revision_orders(log, ends)
        revisions = [
            Revision(number, log[number], orders[number], self.seconds(orders[number]))
            for number in sorted(log)
        ]
        grants = [
            op for op in self.operations if op.succeeded and isinstance(op.request, pb.LeaseGrantRequest)
        ]
        compactions = [op for op in self.operations if isinstance(op.request, pb.CompactionRequest)]
        return History(
            log=revisions,
            shared=shared,
            operations=self.operations,
            watches=self.watches,
            renewals=self.renewals,
            lease_starts=[
                LeaseStart(op.response.ID, op.response.TTL, op.invoked, op.invoked_s) for op in grants
            ],
            lease_ends=self._timed_lease_ends(ends, orders),
            compactions=[Compaction(op.request.revision, op.invoked) for op in compactions],
        )

    def _lease_ends(self, log: dict[int, Events]) -> dict[int, int]:
        """Maps each lease to the revision that deleted its keys, if no client request can have caused that revision."""
        reported_revisions = {
            operation.revision for operation in self.operations if makes_revision(operation)
        }
        maybe_deleted_at = dict(self._maybe_deleted())
        revision_orders = self._revision_orders(log, {})
        leases: dict[bytes, int] = {}
        create_revisions: dict[bytes, int] = {}
        ends: dict[int, int] = {}
        for number in sorted(log):
            events = log[number]
            previous_leases = {leases.get(kv.key, 0) for kv in events}
            may_be_lease_end = (
                all(kv.deleted for kv in events) and len(previous_leases) == 1 and 0 not in previous_leases
            )
            may_be_client_delete = any(
                maybe_deleted_at.get((kv.key, revision), FOREVER) < revision_orders[number]
                for kv in events
                for revision in (ANY, create_revisions.get(kv.key, ANY))
            )
            if may_be_lease_end and number not in reported_revisions and not may_be_client_delete:
                ends.setdefault(previous_leases.pop(), number)
            leases.update({kv.key: kv.lease for kv in events})
            create_revisions.update({kv.key: kv.create_revision for kv in events})
        return ends

    def _maybe_deleted(self) -> Iterable[tuple[tuple[bytes, int], int]]:
        """Yields ((key, create revision), invocation) for each key that a transaction of unknown outcome may
        have deleted. The create revision is the one that the transaction requires, or ANY. The earliest
        invocation comes last, so that it wins when the caller builds a dict."""
        for operation in reversed(self.operations):
            if operation.is_unknown and isinstance(operation.request, pb.TxnRequest):
                required = {
                    compare.key: compare.create_revision
                    for compare in operation.request.compare
                    if compare.target == pb.Compare.CREATE and compare.result == pb.Compare.EQUAL
                }
                for op in operation.request.success:
                    if op.HasField("request_delete_range"):
                        key = op.request_delete_range.key
                        yield (key, required.get(key, ANY)), operation.invoked

    def _revision_orders(self, log: dict[int, Events], ends: dict[int, int]) -> dict[int, int]:
        """Returns the latest possible moment of each revision, which is just before the first response that reveals
        that revision or a later revision."""
        first_reveals = self._first_reveals(ends)
        latest = 2 * len(self._times_s)
        orders = {}
        for number in sorted({*log, *first_reveals}, reverse=True):
            latest = min(latest, first_reveals.get(number, latest))
            orders[number] = latest - 1
        return orders

    def _first_reveals(self, ends: dict[int, int]) -> dict[int, int]:
        """Maps each revision to the sequence number of the first response that reveals it."""
        first_reveals: dict[int, int] = {}

        def reveal(revision: int, order: int) -> None:
            first_reveals[revision] = min(order, first_reveals.get(revision, FOREVER))

        for operation in self.operations:
            if operation.succeeded:
                reveal(operation.revision, operation.returned)
        for watch in self.watches:
            for received in watch.responses:
                reveal(received.response.header.revision, received.sent)
                for event in received.response.events:
                    reveal(event.kv.mod_revision, received.sent)
        for renewal in self.renewals:
            if not renewal.ttl_s and renewal.lease in ends:
                reveal(ends[renewal.lease], renewal.answered)
        return first_reveals

    def _timed_lease_ends(self, ends: dict[int, int], orders: dict[int, int]) -> list[LeaseEnd]:
        """Returns a LeaseEnd for each lease that is known to have ended. `ends` maps leases to the revisions that
        deleted their keys, and `orders` maps revisions to sequence numbers."""
        revocations = [
            revocation
            for revocation in self.operations
            if isinstance(revocation.request, pb.LeaseRevokeRequest)
        ]
        revoked_at: dict[int, int] = {}  # lease -> when its revocation was first requested
        for revocation in revocations:
            revoked_at.setdefault(revocation.request.ID, revocation.invoked)
        lease_ends = {}
        for lease, number in ends.items():
            order = orders[number]
            expired = order < revoked_at.get(lease, FOREVER)  # A later revocation did not end the lease.
            lease_ends[lease] = LeaseEnd(lease, number, order, self.seconds(order), expired)
        # The end of a lease without keys is visible only in responses.
        for revocation in revocations:
            if revocation.succeeded:
                end = LeaseEnd(revocation.request.ID, 0, revocation.returned, revocation.returned_s, False)
                lease_ends.setdefault(end.lease, end)
        for renewal in self.renewals:
            if not renewal.ttl_s:
                expired = renewal.answered < revoked_at.get(renewal.lease, FOREVER)
                end = LeaseEnd(renewal.lease, 0, renewal.answered, renewal.answered_s, expired)
                lease_ends.setdefault(end.lease, end)
        return list(lease_ends.values())


class RevisionLog:
    """Every revision from `first` on that changes keys under a prefix. The revisions are collected with a watch during
    the run, because compaction removes old ones."""

    def __init__(self, prefix: bytes = b"", first: int = 2) -> None:
        self.prefix, self.first, self.last = prefix, first, first - 1
        self.revisions: dict[int, Events] = {}
        self.is_complete = False
        """Whether the log has reached the final write. Until then, nothing is known about revisions after `last`."""

    async def follow(self, client: Client) -> None:
        """Collects revisions until the client is closed. Raises ClientError if the next revision is unavailable."""
        while True:
            try:
                async for batch in client.watch(self.prefix, prefix=True, start_revision=self.last + 1):
                    self.add(batch.events)
                    self.last = max(self.last, batch.revision)
                return
            except StoreReplaced as error:
                # A migration changes the cluster ID but keeps the revisions. The checkers find out whether it did.
                if error.compact_revision < self.last:
                    raise

    def add(self, events: Iterable[Any]) -> None:
        """Adds events to the log. Raises Violation if a revision differs from an earlier read of it."""
        by_revision: dict[int, list[KeyValue]] = {}
        for event in events:
            by_revision.setdefault(event.kv.mod_revision, []).append(from_proto(event.kv))
        for number, kvs in by_revision.items():
            earlier = self.revisions.setdefault(number, tuple(kvs))
            if earlier != tuple(kvs):
                raise Violation("log", f"revision {number} was {earlier}, and is {tuple(kvs)}")
