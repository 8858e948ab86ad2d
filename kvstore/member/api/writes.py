"""The pipeline through which every client write reaches the Raft log.

submit() takes a write through these steps:

1. Check the rate limits.
2. Do any slow preparation, such as selecting the keys of a large deletion.
3. Check the space quota.
4. If the write is large, wait for room in the window, which limits the large writes in flight.
5. Check the request size, and the memory for leases, users and roles.
6. If authentication is enabled, attach the user's identity.
7. Pass the write to the Raft driver.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Iterable
from functools import partial
from typing import Final, NamedTuple

from kvstore import errors
from kvstore.member.api.guard import Call, Guard
from kvstore.member.api.long_calls import LongCalls
from kvstore.member.api.rates import RateLimits
from kvstore.member.api.resident_state import ResidentState
from kvstore.member.api.space_alarm import SpaceAlarm
from kvstore.member.commands import Kind
from kvstore.member.replication.driver import Driver
from kvstore.member.replication.large_deletions import Deletion
from kvstore.member.replication.proposals import Done
from kvstore.member.state.apply.applier import Outcome
from kvstore.member.state.apply.deletions import Selection
from kvstore.member.state.auth.store import Identity
from kvstore.member.state.deletion_cost import lease_cost
from kvstore.member.state.machine import StateMachine
from kvstore.shared.memory_budget import MemoryBudget
from kvstore.shared.scheduler import Job

LARGE_WEIGHT: Final = 8 << 10
"""A write's weight estimates the memory that applying it takes. A write with at least this weight (about 25 small puts)
is large, and must wait for room in the window. A transaction's weight is at least the number of bytes that it may add
to the database (checks.put_cost)."""
WINDOW_WEIGHT: Final = 384 << 10
"""The size of the window: the limit on the total weight of large writes that are proposed but not yet applied. Small
writes bypass the window, but queue behind those large writes in the Raft log, so this limit bounds their delay."""
WEIGHT_MAX: Final = WINDOW_WEIGHT // 3
"""The cap on the weight of one write, so that any three writes fit into the window."""
SMALL_DELETION_BYTES: Final = 16 << 10
"""A deletion that takes less memory than this bypasses the window, like a few puts."""


class Prepared(NamedTuple):
    """The result of the slow work that is done before a write is proposed."""

    payload: bytes
    large_deletions: list[Selection]
    deletion_bytes: int  # the memory that its deletions take, or 0 if there is plenty


Prepare = Callable[[], Job[Prepared]]
Enqueue = Callable[[int, bytes, Done, bytes], None]
"""Takes a write that has passed all checks, with the arguments of Driver.enqueue()."""


class WritePipeline:
    """Checks, prepares and proposes the writes of all services."""

    def __init__(
        self,
        driver: Driver,
        machine: StateMachine,
        guard: Guard,
        rates: RateLimits,
        long_calls: LongCalls,
        delete_many: Callable[[Deletion], None],
        space_alarm: SpaceAlarm,
        request_bytes_max: int,
    ) -> None:
        self._driver = driver
        self._machine = machine
        self._guard = guard
        self._rates = rates
        self._long_calls = long_calls
        self._delete_many = delete_many
        self._space_alarm = space_alarm
        self._resident_state = ResidentState(machine)
        self._small_deletions_bytes = MemoryBudget(machine.memory_bytes).small_deletions
        self._request_bytes_max = request_bytes_max
        self._waiting: OrderedDict[Hashable, deque[_LargeWrite]] = OrderedDict()
        """The large writes that wait for the window, by client."""
        self._waiting_bytes_left = MemoryBudget(machine.memory_bytes).waiting_transactions
        self._window_left = WINDOW_WEIGHT
        self._is_filling_window = False

    def submit(
        self,
        call: Call,
        kind: Kind,
        payload: bytes,
        done: Done,
        keys: Iterable[bytes] = (),
        cost: int = 0,
        prepare: Prepare | None = None,
        identity: Identity | None = None,
        enqueue: Enqueue | None = None,
        weight: int = 0,
    ) -> None:
        """Replicates a command. `done` receives its outcome or the reason for its rejection, unless the client cancels.

        `keys` count towards rate limits, and `cost` is the space in bytes that the command may take. `weight` estimates
        the memory that applying the command takes (services/write_memory.py).

        A long-lived stream, such as Announce, passes `identity`, because the token with which it was opened may have
        expired. `enqueue` replaces Driver.enqueue(). Neither argument is supported for transactions or together with
        `prepare`."""
        if self._machine.quotas.rate_limit_count:  # some quota has a rate limit
            try:
                self._rates.admit(keys)
            except errors.StoreError as error:
                done(error)
                return
        if kind == Kind.TXN and cost > weight:
            weight = cost
        if prepare is None:
            self._admit(call, kind, payload, done, cost, weight, identity, enqueue)
        else:
            self._long_calls.run(call, partial(self._prepare, call, kind, done, cost, weight, prepare), done)

    def _prepare(
        self, call: Call, kind: Kind, done: Done, cost: int, weight: int, prepare: Prepare
    ) -> Job[None]:
        payload, deletions, deletion_bytes = yield from prepare()
        if deletions:
            # A large deletion runs alone, so it needs no weight.
            self._delete_many(
                Deletion(
                    deletions, lambda finished: self._admit(call, kind, payload, finished, cost, 0), done
                )
            )
        elif not call.cancelled:  # a client that gave up may have sent a newer write
            self._admit(call, kind, payload, done, cost, max(weight, self._weigh_deletion(deletion_bytes)))

    def weigh_revocation(self, lease_id: int) -> int:
        """Returns the weight of revoking a lease that is not large."""
        lessor = self._machine.lessor
        lease = lessor.get(lease_id)
        if lease is None or lessor.memory_bytes <= self._resident_state.unchecked_bytes:
            return 0
        return self._weigh_deletion(lease_cost(lease))

    def _weigh_deletion(self, cost: int) -> int:
        """Returns a weight with which a full window of deletions takes about MemoryBudget.small_deletions."""
        if cost < SMALL_DELETION_BYTES:
            return 0
        return max(LARGE_WEIGHT, cost * WINDOW_WEIGHT // self._small_deletions_bytes)

    def _admit(
        self,
        call: Call,
        kind: Kind,
        payload: bytes,
        done: Done,
        cost: int,
        weight: int,
        identity: Identity | None = None,
        enqueue: Enqueue | None = None,
    ) -> None:
        if cost and not self._machine.space.admit(cost):
            # Raise the alarm before responding, because a client that gets this error lists the alarms next.
            self._space_alarm.raise_if_full(partial(done, errors.NoSpace()))
        elif weight < LARGE_WEIGHT:
            self._propose(call, kind, payload, done, identity, enqueue)
        elif self._waiting_bytes_left < 0:
            done(errors.TooManyRequests())
        else:
            write = _LargeWrite(call, kind, payload, done, min(weight, WEIGHT_MAX), self._release_window)
            self._waiting.setdefault(self._guard.client_of(call), deque()).append(write)
            self._waiting_bytes_left -= len(payload)
            self._release_window(0)

    def _release_window(self, weight: int) -> None:
        """Frees room in the window, and proposes waiting writes, round-robin by client."""
        self._window_left += weight
        if self._is_filling_window:  # called from the loop below, for a write that was rejected
            return
        self._is_filling_window = True
        try:
            while self._waiting and self._window_left > 0:
                client, writes = self._waiting.popitem(last=False)
                write = writes.popleft()
                if writes:
                    self._waiting[client] = writes
                self._waiting_bytes_left += len(write.payload)
                if not write.is_abandoned:
                    self._window_left -= write.weight
                    self._propose(write.call, write.kind, write.payload, write)
        finally:
            self._is_filling_window = False

    def _propose(
        self,
        call: Call,
        kind: Kind,
        payload: bytes,
        done: Done,
        identity: Identity | None = None,
        enqueue: Enqueue | None = None,
    ) -> None:
        if len(payload) > self._request_bytes_max:
            done(errors.RequestTooLarge())
            return
        if self._machine.resident_bytes + len(payload) > self._resident_state.unchecked_bytes:
            problem = self._resident_state.problem_with(kind, payload)
            if problem is not None:
                done(problem)
                return
        user = ""
        if self._machine.auth.enabled:
            try:
                identity = identity or self._guard.identity(call)
            except errors.StoreError as error:
                done(error)
                return
            user = identity.user
            kind, payload = self._guard.sign(identity, kind, payload)
        if enqueue is None:
            self._driver.enqueue(kind, payload, done, call.author(user))
        else:
            enqueue(kind, payload, done, call.author(user))


class _LargeWrite:
    """A large write. Calling it with the outcome frees its room in the window and reports the outcome."""

    def __init__(
        self, call: Call, kind: Kind, payload: bytes, done: Done, weight: int, release: Callable[[int], None]
    ) -> None:
        self.call = call
        self.payload = payload
        self.kind = kind
        self.weight = weight
        self._done = done
        self._release = release

    @property
    def is_abandoned(self) -> bool:
        return self.call.cancelled

    @property
    def needs_outcome(self) -> bool:
        return bool(getattr(self._done, "needs_outcome", False))

    def __call__(self, outcome: Outcome) -> None:
        self._release(self.weight)
        self._done(outcome)
