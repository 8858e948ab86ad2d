"""etcdserverpb.Lease. Grants and revocations are replicated. Renewals are handled by the leader alone.

The leader acknowledges a renewal only after a read index has confirmed its leadership: a leader that stalled while
another was elected must not extend a lease (etcd issue 15247). Other members forward renewals to the leader.
"""

import math
from collections import deque
from functools import partial
from random import Random
from typing import Final

from google.protobuf.message import DecodeError

from kvstore import errors
from kvstore.errors import fail, status_of
from kvstore.member.api.context import Context, Custom, Reply
from kvstore.member.api.writes import Prepared
from kvstore.member.commands import Kind
from kvstore.member.replication.lease_manager import WAITING, LeaseManager, Renewals
from kvstore.member.replication.oversized_leases import ENDING_VERSION, ending, is_oversized
from kvstore.member.state.apply.applier import Outcome
from kvstore.member.state.apply.deletions import Selection
from kvstore.member.state.auth.authorize import may_read_keys_of
from kvstore.member.state.auth.store import Identity
from kvstore.member.state.lessor import NO_LEASE, keys_in_order
from kvstore.member.state.storage.space import LEASE_COST_BYTES
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.rpc import Methods, Status, StreamCall, StreamMethod, UnaryCall
from kvstore.shared.scheduler import Job

TTL_MAX_S: Final = 9_000_000_000
REMOVAL_POLL_S: Final = 0.05
_ID_MIN: Final = 10**16
"""The lowest ID that the member chooses. In decimal, a lower one would also be a valid hexadecimal ID for kvctl."""


class LeaseService:
    """Implements the RPCs of etcdserverpb.Lease."""

    def __init__(self, context: Context, lease_manager: LeaseManager, random: Random) -> None:
        self._context = context
        self._lease_manager = lease_manager
        self._random = random
        self._ttl_min_s = math.ceil(1.5 * context.config.election_timeout_ms / 1000)

    def methods(self) -> Methods:
        unary = self._context.unary
        return {
            "/etcdserverpb.Lease/LeaseGrant": unary(pb.LeaseGrantRequest, self.grant),
            "/etcdserverpb.Lease/LeaseRevoke": unary(pb.LeaseRevokeRequest, self.revoke),
            "/etcdserverpb.Lease/LeaseKeepAlive": StreamMethod(
                partial(KeepAliveStream, self._context, self._lease_manager)
            ),
            "/etcdserverpb.Lease/LeaseTimeToLive": unary(pb.LeaseTimeToLiveRequest, self.time_to_live),
            "/etcdserverpb.Lease/LeaseLeases": unary(pb.LeaseLeasesRequest, self.leases),
        }

    def grant(self, call: UnaryCall, request: pb.LeaseGrantRequest) -> None:
        if request.TTL > TTL_MAX_S:
            raise errors.LeaseTtlTooLarge
        self._lease_manager.clock.note_request()
        lease_id = request.ID or self.new_id()
        ttl_s = max(request.TTL, self._ttl_min_s)
        normalized = pb.LeaseGrantRequest(ID=lease_id, TTL=ttl_s).SerializeToString()
        self._context.writes.submit(
            call, Kind.LEASE_GRANT, normalized, Reply(self._context, call), cost=LEASE_COST_BYTES
        )

    def new_id(self) -> int:
        while True:
            lease_id = self._random.getrandbits(63)
            if lease_id >= _ID_MIN and not self._context.machine.lessor.exists(lease_id):
                return lease_id

    def revoke(self, call: UnaryCall, request: pb.LeaseRevokeRequest) -> None:
        context, keys = self._context, Selection(lease=request.ID)
        payload = request.SerializeToString()

        def prepare() -> Job[Prepared]:
            yield from ()
            return Prepared(payload, [keys], 0)

        done = Reply(context, call)
        machine = context.machine
        if is_oversized(machine, request.ID) and not machine.cluster.members_older_than(ENDING_VERSION):
            context.read(call, partial(self._end_oversized, call, request))
        elif request.ID and machine.deletions.is_large(keys):
            context.writes.submit(call, Kind.LEASE_REVOKE, payload, done, prepare=prepare)
        else:
            weight = context.writes.weigh_revocation(request.ID)
            context.writes.submit(call, Kind.LEASE_REVOKE, payload, done, weight=weight)

    def _end_oversized(self, call: UnaryCall, request: pb.LeaseRevokeRequest) -> None:
        """Makes a lease expire whose keys cannot be deleted together, and responds when the leader has removed it."""
        context = self._context
        context.guard.check(call, request)
        lease = context.machine.lessor.get(request.ID)
        if lease is None:
            raise errors.LeaseNotFound
        grant_index = lease.grant_index

        def reply_when_gone() -> None:
            current = context.machine.lessor.get(request.ID)
            if current is None or current.grant_index != grant_index:
                context.reply(call)
            elif not call.cancelled:
                context.later(REMOVAL_POLL_S, reply_when_gone, partial(fail, call))

        def ended(outcome: Outcome) -> None:
            if isinstance(outcome, errors.NotLeader):  # The term of the command has ended.
                self.revoke(call, request)
            elif isinstance(outcome, errors.StoreError):
                fail(call, outcome)
            else:
                reply_when_gone()

        command = ending(lease, context.driver.term)
        context.driver.enqueue(Kind.LEASE_CHECKPOINT, command, Custom(context, call, ended))

    def time_to_live(self, call: UnaryCall, request: pb.LeaseTimeToLiveRequest) -> None:
        # The remaining time comes from the leader. The other fields come from this member, which must first catch up.
        on_remaining = partial(self._answer_time_to_live, call, request)
        self._context.read(call, lambda: self._lease_manager.remaining(request.ID, on_remaining))

    def _answer_time_to_live(
        self,
        call: UnaryCall,
        request: pb.LeaseTimeToLiveRequest,
        remaining_ms: int | None,
        problem: errors.StoreError | None,
    ) -> None:
        context = self._context
        if problem is not None:
            fail(call, problem)
            return

        def answer() -> Job[None]:
            if request.keys and context.machine.keyspace.changing:
                # A lease has no history, and its keys may already reflect a command whose revision is not visible yet.
                # Start over: the new read index waits until that command is applied.
                self.time_to_live(call, request)
                return
            context.guard.check(call, request)  # checked now, against the keys that will be listed
            # A lease that the leader no longer has is gone, even if this member has not applied its removal yet.
            lease = None if remaining_ms is None else context.machine.lessor.get(request.ID)
            reply = pb.LeaseTimeToLiveResponse(ID=request.ID, TTL=-1)
            if lease is not None and remaining_ms is not None:
                # Subtract 1 ms, because some time has always passed since the last renewal.
                reply.TTL = max(0, remaining_ms - 1) // 1000
                reply.grantedTTL = lease.ttl_ms // 1000
            parts = [context.headers.encode(context.machine.revision) + reply.SerializeToString()]
            if request.keys and lease is not None and lease.keys:
                budget = context.machine.scheduler.budget
                for keys in budget.batches((yield from keys_in_order(lease, budget))):
                    parts.append(pb.LeaseTimeToLiveResponse(keys=keys).SerializeToString())
                    if budget.should_yield(len(keys)):
                        yield
            call.reply_in_parts(parts)

        context.long_calls.run(call, answer, partial(fail, call))

    def leases(self, call: UnaryCall, request: pb.LeaseLeasesRequest) -> None:
        context = self._context

        def answer() -> Job[None]:
            """Lists the leases. As in etcd, the user needs read permission for the keys of all leases."""
            access = context.guard.access(context.guard.identity(call)) if context.auth.enabled else None
            parts = [context.headers.encode(context.machine.revision)]
            budget = context.machine.scheduler.budget
            ordered = yield from context.machine.lessor.by_expiry(self._lease_manager.clock.now())
            for leases in budget.batches(ordered):
                if access is not None and not all(may_read_keys_of(access, lease) for lease in leases):
                    raise errors.PermissionDenied
                statuses = [pb.LeaseStatus(ID=lease.id) for lease in leases]
                parts.append(pb.LeaseLeasesResponse(leases=statuses).SerializeToString())
                if budget.should_yield(len(leases)):
                    yield
            call.reply_in_parts(parts)

        context.read(call, lambda: context.long_calls.run(call, answer, partial(fail, call)))


class KeepAliveStream:
    """One client's LeaseKeepAlive stream. Requests that arrive together are renewed as one batch. Replies are sent in
    the order of the requests, even if renewals finish in another order."""

    REQUESTS_MAX = 10_000

    def __init__(self, context: Context, lease_manager: LeaseManager, call: StreamCall) -> None:
        self._context = context
        self._lease_manager = lease_manager
        self._call = call
        self._unanswered: deque[Batch] = deque()
        self._unanswered_count = 0  # the number of requests in those batches
        self._identity: Identity | None = None  # the user, cached after the first authentication
        self._is_half_closed = False
        self._ended = False  # the server has ended the stream

    def message(self, data: bytes) -> None:
        self.messages([data])

    def messages(self, batch: list[bytes]) -> None:
        if self._ended:
            return
        self._unanswered_count += len(batch)
        try:
            requests = [pb.LeaseKeepAliveRequest.FromString(data) for data in batch]
            if self._unanswered_count > self.REQUESTS_MAX:
                raise errors.TooManyRequests
            if self._context.auth.enabled:
                guard = self._context.guard
                self._identity = guard.stream_identity(self._call, self._identity)
                for request in requests:  # the caller has to be allowed to write the keys of each lease
                    guard.check_identity(self._identity, request)
        except DecodeError as error:
            self._finish(*status_of(errors.MalformedRequest(error)))
            return
        except errors.StoreError as refusal:
            self._finish(*status_of(refusal))
            return
        # The header has the revision from before the renewal, as in etcd.
        header = self._context.headers.encode(self._context.machine.revision)
        renewals = Renewals([request.ID for request in requests], self._on_progress)
        self._unanswered.append(Batch(header, renewals))
        self._lease_manager.renew_all(renewals)

    def _on_progress(self, renewals: Renewals, problem: errors.StoreError | None) -> None:
        if self._ended:
            return
        if problem is not None:
            self._finish(*status_of(problem))
        elif self._unanswered and self._unanswered[0].renewals is renewals:
            self._flush()

    def _flush(self) -> None:
        while self._unanswered:
            batch = self._unanswered[0]
            replies = batch.take_replies()
            self._unanswered_count -= len(replies)
            self._call.send_all(replies)
            if not batch.is_complete:
                return
            self._unanswered.popleft()
        if self._is_half_closed and not self._ended:
            self._finish()

    def _finish(self, status: int = Status.OK, text: str = "") -> None:
        self._ended = True
        self._unanswered.clear()
        self._call.finish(status, text)

    def half_closed(self) -> None:
        self._is_half_closed = True
        self._flush()

    def cancelled(self) -> None:
        self._unanswered.clear()

    def drained(self) -> None:
        """Does nothing: responses are small, and at most REQUESTS_MAX are pending."""


class Batch:
    """Keep-alive requests that arrived together, and the number of responses sent for them."""

    __slots__ = ("header", "renewals", "response_count")

    def __init__(self, header: bytes, renewals: Renewals) -> None:
        self.header = header
        self.renewals = renewals
        self.response_count = 0

    @property
    def is_complete(self) -> bool:
        return self.response_count == len(self.renewals.lease_ids)

    def take_replies(self) -> list[bytes]:
        """Returns the next encoded responses, up to the first renewal that is still pending."""
        replies: list[bytes] = []
        header, lease_ids, ttls_ms = self.header, self.renewals.lease_ids, self.renewals.ttls_ms
        body = pb.LeaseKeepAliveResponse()  # reused: creating a message costs more than encoding it
        for index in range(self.response_count, len(lease_ids)):
            ttl_ms = ttls_ms[index]
            if ttl_ms == WAITING:
                break
            body.ID = lease_ids[index]
            # A TTL of 0 tells the client that the lease does not exist.
            body.TTL = 0 if ttl_ms == NO_LEASE else max(1, ttl_ms // 1000)
            replies.append(header + body.SerializeToString())
        self.response_count += len(replies)
        return replies
