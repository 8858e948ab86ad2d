"""v3electionpb.Election: the first caller in the queue (lock_queue.py) is the leader, and its key holds its value."""

from collections.abc import Callable
from functools import partial

from kvstore import errors
from kvstore.errors import fail
from kvstore.member.api.context import Context, Then
from kvstore.member.api.server_stream import ServerStream
from kvstore.member.api.services.lock_queue import (
    KeyObserver,
    Waiter,
    created_at,
    grant_session,
    leave,
    put_op,
)
from kvstore.member.api.services.queue_order import QueueOrder, QueueOrders
from kvstore.member.commands import Kind
from kvstore.member.state.storage.space import PUT_COST_BYTES
from kvstore.member.state.watch.watcher import Watcher
from kvstore.pb import v3electionpb_pb2 as pb
from kvstore.pb.etcdserverpb_pb2 import TxnRequest, TxnResponse, WatchResponse
from kvstore.pb.mvccpb_pb2 import Event, KeyValue
from kvstore.rpc import Methods, Status, StreamCall, StreamMethod, UnaryCall
from kvstore.shared.scheduler import Job

NOT_LEADER, NO_LEADER = "election: not leader", "election: no leader"
NO_LEADER_KEY = '"leader" field must be provided'
BUFFER_BYTES_MAX = 1 << 20


class ElectionService:
    """Implements the RPCs of v3electionpb.Election."""

    def __init__(self, context: Context, new_lease_id: Callable[[], int]) -> None:
        self._context = context
        self._new_lease_id = new_lease_id
        self._orders = QueueOrders(context.machine)

    def methods(self) -> Methods:
        path, unary = "/v3electionpb.Election/", self._context.unary
        return {
            path + "Campaign": unary(pb.CampaignRequest, self.campaign),
            path + "Proclaim": unary(pb.ProclaimRequest, self.proclaim),
            path + "Leader": unary(pb.LeaderRequest, self.leader),
            path + "Observe": StreamMethod(lambda call: ObserveStream(self._context, call, self._orders)),
            path + "Resign": unary(pb.ResignRequest, self.resign),
        }

    def campaign(self, call: UnaryCall, request: pb.CampaignRequest) -> None:
        def granted(waiter: Waiter) -> None:
            key = pb.LeaderKey(name=request.name, key=waiter.key, rev=waiter.revision, lease=waiter.lease_id)
            if waiter.value_before not in (None, request.value):
                self._proclaim(call, key, request.value, lambda revision: answer(waiter.joined_at, key))
            else:
                answer(waiter.joined_at, key)

        def answer(revision: int, key: pb.LeaderKey) -> None:
            self._context.reply(call, pb.CampaignResponse(leader=key), revision)

        Waiter(
            self._context,
            call,
            self._orders.of(request.name),
            request.lease,
            request.value,
            new_lease_id=self._new_lease_id,
            granted=granted,
            queue="election",
        ).begin()

    def proclaim(self, call: UnaryCall, request: pb.ProclaimRequest) -> None:
        if not _require_leader_key(call, request):
            return
        context, leader = self._context, request.leader

        def proclaim() -> None:
            if not call.cancelled:
                self._proclaim(
                    call, leader, request.value, lambda revision: context.reply(call, revision=revision)
                )

        if leader.lease:
            proclaim()
            return
        leader.lease = self._new_lease_id()  # without a lease, the leadership would never expire
        grant_session(context, call, leader.lease, proclaim)

    def _proclaim(
        self, call: UnaryCall, key: pb.LeaderKey, value: bytes, then: Callable[[int], None]
    ) -> None:
        request = TxnRequest(
            compare=[created_at(key.key, key.rev)], success=[put_op(key.key, value, key.lease)]
        )

        def done(revision: int, body: bytes) -> None:
            if TxnResponse.FromString(body).succeeded:
                then(revision)
            else:
                call.fail(Status.UNKNOWN, NOT_LEADER)

        cost = PUT_COST_BYTES + len(key.key) + len(value)
        self._context.writes.submit(
            call, Kind.TXN, request.SerializeToString(), Then(self._context, call, done), cost=cost
        )

    def resign(self, call: UnaryCall, request: pb.ResignRequest) -> None:
        """Gives up leadership. Succeeds even if the caller is no longer the leader."""
        if not _require_leader_key(call, request):
            return
        context = self._context
        done = Then(context, call, lambda revision, body: context.reply(call, revision=revision))
        leave(context, call, request.leader.key, request.leader.rev, done)

    def leader(self, call: UnaryCall, request: pb.LeaderRequest) -> None:
        context = self._context

        def answer() -> Job[None]:
            context.guard.check(call, request)
            revision, holder = yield from self._orders.of(request.name).first()
            if holder is not None:
                context.reply(call, pb.LeaderResponse(kv=holder), revision)
            else:
                call.fail(Status.UNKNOWN, NO_LEADER)

        context.read(call, lambda: context.long_calls.run(call, answer, partial(fail, call)))


def _require_leader_key(call: UnaryCall, request: pb.ProclaimRequest | pb.ResignRequest) -> bool:
    """Returns whether the request specifies the leader's key, and fails the RPC if not. Raises EmptyKey."""
    if not request.HasField("leader"):
        call.fail(Status.UNKNOWN, NO_LEADER_KEY)
        return False
    if not request.leader.key:
        raise errors.EmptyKey
    return True


class ObserveStream(KeyObserver, ServerStream[pb.LeaderRequest]):
    """Sends the leader's key, now and whenever the leader or its value changes, until the client ends the stream.

    The stream finds the oldest key in the queue, sends it, and watches it until it is deleted. Then it starts over. If
    the queue is empty, the stream waits for a key to be put.
    """

    kind = pb.LeaderRequest

    def __init__(self, context: Context, call: StreamCall, orders: QueueOrders) -> None:
        KeyObserver.__init__(self, context, call)
        ServerStream.__init__(self, call)
        self._orders = orders
        self._order: QueueOrder  # set by begin()
        self._leader_key = b""  # the leader's key; b"" without a leader

    def begin(self, request: pb.LeaderRequest) -> None:
        self._order = self._orders.of(request.name)
        self._context.driver.read(self._on_read_index)

    def _on_read_index(self, problem: errors.StoreError | None) -> None:
        if problem is not None:
            self.refuse(problem)
        else:
            self._observe()

    def cancelled(self) -> None:
        super().cancelled()
        self._stop_watching()

    def drained(self) -> None:
        if self._watcher is not None:
            self._context.machine.hub.resume(self._watcher)

    def _read_and_watch(self) -> Job[None]:
        machine, order = self._context.machine, self._order
        revision, holder = yield from order.first()
        if self._ended:
            return
        if holder is not None:
            self._leader_key = holder.key
            self._send(revision, holder)
            self._watcher = machine.hub.watch(self._leader_key, b"", revision + 1, sink=self)
        else:
            self._leader_key = b""
            self._watcher = machine.hub.watch(
                order.prefix, order.range_end, revision + 1, no_delete=True, sink=self
            )

    def _send(self, revision: int, kv: KeyValue) -> None:
        self._call.send(self._context.headers.encode(revision) + pb.LeaderResponse(kv=kv).SerializeToString())

    # From the watch hub

    def ready(self, watcher: Watcher, size: int) -> bool:
        return self._call.buffered_bytes < BUFFER_BYTES_MAX

    def events(self, watcher: Watcher, revision: int, parts: list[bytes], count: int) -> None:
        if watcher is not self._watcher:
            return
        if not self._leader_key:
            self._observe_again()  # the first new key is the leader if it still exists
            return
        for event in WatchResponse.FromString(b"".join(parts)).events:
            if event.type == Event.DELETE:
                self._observe_again()
                return
            self._send(revision, event.kv)

    def compacted(self, watcher: Watcher, compact_revision: int) -> None:
        if watcher is self._watcher:
            self._observe_again()
