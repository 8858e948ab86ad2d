"""The wait queue behind locks and elections. It is built from keys and leases, with the same key layout as in etcd.

Each caller has its own key, NAME/LEASE in hexadecimal, which is attached to its lease. The oldest such key is first in
the queue; other keys under NAME/ are ignored (shared/lock_keys.py). A waiter watches only the nearest older key that
this member knows of (queue_order.py), so that each deletion wakes one waiter.

    join ─► put the key if absent ─► find older keys ─┬─ none ─► read index: own key still exists? ─► granted
                                            ▲         └─ watch the newest of them
                                            └──── it was deleted ◄────┘

The search for older keys and the watch use this member's local state, in which the put has already been applied. Stale
state is safe here, because older keys can only disappear. A lock is lost when its lease expires. A caller that must not
act after losing the lock compares the key's create revision in its own transactions.
"""

from collections.abc import Callable

from kvstore import errors
from kvstore.errors import fail
from kvstore.member.api.context import Context, Then, Undoable
from kvstore.member.api.guard import Call
from kvstore.member.api.services.queue_order import QueueOrder, QueueOrders
from kvstore.member.commands import Kind
from kvstore.member.state.apply.applier import Outcome
from kvstore.member.state.storage.space import LEASE_COST_BYTES, PUT_COST_BYTES
from kvstore.member.state.watch.watcher import Watcher
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.v3lockpb_pb2 import LockRequest, LockResponse, UnlockRequest
from kvstore.rpc import Methods, Status, UnaryCall
from kvstore.shared.lock_keys import key_of
from kvstore.shared.scheduler import Job

SESSION_TTL_S = 60
"""TTL of the lease granted to a caller without one (as in etcd's concurrency.NewSession)."""


def created_at(key: bytes, revision: int) -> pb.Compare:
    """Returns a compare that succeeds if the key was created at `revision` or, for 0, if it does not exist."""
    return pb.Compare(key=key, target=pb.Compare.CREATE, result=pb.Compare.EQUAL, create_revision=revision)


def put_op(key: bytes, value: bytes, lease_id: int) -> pb.RequestOp:
    return pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, lease=lease_id))


def grant_session(context: Context, call: UnaryCall, lease_id: int, granted: Callable[[], None]) -> None:
    """Grants a lease of SESSION_TTL_S for a caller without a lease. The lease is never renewed."""
    request = pb.LeaseGrantRequest(ID=lease_id, TTL=SESSION_TTL_S)
    done = Then(context, call, lambda revision, body: granted())
    context.writes.submit(call, Kind.LEASE_GRANT, request.SerializeToString(), done, cost=LEASE_COST_BYTES)


class KeyObserver:
    """Base class that reads keys, watches one key or a range, and reads again after a change. The new read is deferred,
    because no watch may be created while the watch hub is notifying watchers."""

    def __init__(self, context: Context, call: Call) -> None:
        self._context = context
        self._caller = call
        self._watcher: Watcher | None = None

    def _observe(self) -> None:
        self._context.long_calls.run(self._caller, self._read_and_watch, self.refuse)

    def _read_and_watch(self) -> Job[None]:
        raise NotImplementedError

    def too_large(self, watcher: Watcher, revision: int) -> None:
        raise AssertionError("an observer does not ask for previous values")

    def refuse(self, problem: errors.StoreError) -> None:
        raise NotImplementedError

    def _observe_again(self) -> None:
        self._stop_watching()
        self._context.later(0.0, self._observe, self.refuse)

    def _stop_watching(self) -> None:
        if self._watcher is not None:
            self._context.machine.hub.cancel(self._watcher)
            self._watcher = None


class Waiter(KeyObserver):
    """One caller in the queue, until it reaches the front, is rejected or cancels.

    granted() is called when the caller reaches the front. If the RPC fails or the caller cancels before that, the key
    is deleted instead. `revision` is the key's create revision, and `joined_at` is the revision of the transaction that
    joined the queue.
    """

    def __init__(
        self,
        context: Context,
        call: UnaryCall,
        order: QueueOrder,
        lease_id: int,
        value: bytes,
        *,
        new_lease_id: Callable[[], int],
        granted: Callable[[Waiter], None],
        queue: str,
    ) -> None:
        """If `lease_id` is 0, a lease of SESSION_TTL_S is granted and never renewed. `queue` is the prefix of etcd's
        error messages: "mutex" or "election"."""
        super().__init__(context, call)
        self.lease_id = lease_id
        self.key = b""
        self.revision = 0
        self.joined_at = 0
        self.value_before: bytes | None = None  # the key's value, if the key already existed
        self._call = call
        self._order = order
        self._value = value
        self._new_lease_id = new_lease_id
        self._granted = granted
        self._queue = queue
        self._ended = False

    def begin(self) -> None:
        self._call.when_cancelled(self._cancelled)
        if self.lease_id:
            self._join()
            return
        self.lease_id = self._new_lease_id()
        grant_session(self._context, self._call, self.lease_id, self._join)

    def _join(self) -> None:
        if self._ended:
            return
        self.key = key_of(self._order.prefix, self.lease_id)
        request = pb.TxnRequest(
            compare=[created_at(self.key, 0)],
            success=[put_op(self.key, self._value, self.lease_id)],
            failure=[pb.RequestOp(request_range=pb.RangeRequest(key=self.key))],
        )
        done = Undoable(self._context, self._call, self._joined)
        cost = PUT_COST_BYTES + len(self.key) + len(self._value)
        self._context.writes.submit(self._call, Kind.TXN, request.SerializeToString(), done, cost=cost)

    def _joined(self, outcome: Outcome) -> None:
        if isinstance(outcome, errors.StoreError):
            self.refuse(outcome)
            return
        revision, body = outcome
        response = pb.TxnResponse.FromString(self._context.encoded(body))
        self.joined_at = self.revision = revision
        if not response.succeeded:
            existing_kv = response.responses[0].response_range.kvs[0]
            self.revision, self.value_before = existing_kv.create_revision, existing_kv.value
        if self._ended:
            self._leave()  # the caller cancelled before the key was put
        else:
            self._order.add(self.key, self.revision)
            self._observe()

    def _read_and_watch(self) -> Job[None]:
        """Watches the preceding key until it is deleted. If there is no such key, this caller is first."""
        machine = self._context.machine
        predecessor = yield from self._order.predecessor(self.revision)
        if self._ended:
            return
        if predecessor is not None:
            self._watcher = machine.hub.watch(
                predecessor.key, b"", machine.revision + 1, no_put=True, sink=self
            )
        else:
            self._context.driver.read(self._confirm)

    def _confirm(self, problem: errors.StoreError | None) -> None:
        """Checks that the caller's key has not expired with its lease during the wait."""
        if self._ended:
            return
        if problem is not None:
            self.refuse(problem)
            return
        _, body = self._context.machine.reads.range(pb.RangeRequest(key=self.key, keys_only=True))
        kvs = pb.RangeResponse.FromString(body).kvs
        if kvs and kvs[0].create_revision == self.revision:
            self._ended = True
            self._granted(self)
        else:
            self.revision = 0
            self.refuse("session is expired")

    # From the watch hub

    def ready(self, watcher: Watcher, size: int) -> bool:
        return True

    def events(self, watcher: Watcher, revision: int, parts: list[bytes], count: int) -> None:
        self._observe_again()

    def compacted(self, watcher: Watcher, compact_revision: int) -> None:
        self._observe_again()

    # Leaving the queue

    def refuse(self, problem: errors.StoreError | str) -> None:
        if not self._ended:
            self._ended = True
            self._stop_watching()
            self._leave()
            if isinstance(problem, str):
                self._call.fail(Status.UNKNOWN, f"{self._queue}: {problem}")  # as in etcd
            else:
                fail(self._call, problem)

    def _cancelled(self) -> None:
        """Leaves the queue because the caller has canceled the RPC."""
        if not self._ended:
            self._ended = True
            self._stop_watching()
            self._leave()

    def _leave(self) -> None:
        """Tries to delete the key. If that fails, the key expires with its lease."""
        if self.revision:
            leave(self._context, self._call, self.key, self.revision, lambda outcome: None)


def leave(
    context: Context, call: UnaryCall, key: bytes, revision: int, done: Callable[[Outcome], None]
) -> None:
    """Leaves the queue: deletes the key if its create revision is still `revision`."""
    request = pb.TxnRequest(
        compare=[created_at(key, revision)],
        success=[pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key))],
    )
    context.writes.submit(call, Kind.TXN, request.SerializeToString(), done)


class LockService:
    """v3lockpb.Lock: the first caller in the queue holds the lock. Any client can release it by deleting the key."""

    def __init__(self, context: Context, new_lease_id: Callable[[], int]) -> None:
        self._context = context
        self._new_lease_id = new_lease_id
        self._orders = QueueOrders(context.machine)

    def methods(self) -> Methods:
        return {
            "/v3lockpb.Lock/Lock": self._context.unary(LockRequest, self.lock),
            "/v3lockpb.Lock/Unlock": self._context.unary(UnlockRequest, self.unlock),
        }

    def lock(self, call: UnaryCall, request: LockRequest) -> None:
        def granted(waiter: Waiter) -> None:
            self._context.reply(call, LockResponse(key=waiter.key))

        Waiter(
            self._context,
            call,
            self._orders.of(request.name),
            request.lease,
            b"",
            new_lease_id=self._new_lease_id,
            granted=granted,
            queue="mutex",
        ).begin()

    def unlock(self, call: UnaryCall, request: UnlockRequest) -> None:
        """Deletes whatever key it is given, as etcd does."""
        if not request.key:
            raise errors.EmptyKey
        context = self._context
        delete = pb.DeleteRangeRequest(key=request.key).SerializeToString()
        done = Then(context, call, lambda revision, body: context.reply(call, revision=revision))
        context.writes.submit(call, Kind.DELETE_RANGE, delete, done)
