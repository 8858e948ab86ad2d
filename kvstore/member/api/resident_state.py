"""Rejects the writes that would add more leases, leased keys, users or roles than fit into the member's memory. Unlike
other data, these are always in memory, and the deletion of a lease's keys cannot be rejected when it expires. Pure.

Invariant: what is in memory, plus the cost of deleting any one lease, stays within MemoryBudget.state. Large deletions
run one at a time, so only the largest lease counts. The rule depends on the replicated state alone, so members with
the same limit agree. The thresholds are lower than the budget, which leaves room for writes in flight.
"""

from collections.abc import Iterator
from typing import Final

from kvstore import errors
from kvstore.member.commands import Kind
from kvstore.member.state.auth.store import RECORD_COPIES
from kvstore.member.state.deletion_cost import lease_cost, name_bytes_of, scattered_cost
from kvstore.member.state.lessor import KEY_BYTES, LEASE_BYTES
from kvstore.member.state.machine import StateMachine
from kvstore.pb.etcdserverpb_pb2 import PutRequest, TxnRequest
from kvstore.pb.internal_pb2 import Announce
from kvstore.shared.memory_budget import MemoryBudget

AUTH_KINDS: Final = frozenset(
    {Kind.USER_ADD, Kind.USER_GRANT_ROLE, Kind.ROLE_ADD, Kind.ROLE_GRANT_PERMISSION}
)
UNCHECKED_FRACTION: Final = 128
"""Below this fraction of the budget, even a single lease with all keys can be deleted, so no write is examined."""
RESCAN_FRACTION: Final = 1024
"""The largest lease is looked for again whenever the state has changed by this fraction of the budget."""


class ResidentState:
    """Checks the writes of one member against the budget."""

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine
        self._budget = MemoryBudget(machine.memory_bytes)
        self.unchecked_bytes = self._budget.state // UNCHECKED_FRACTION
        """problem_with() need not be called while the state and the write are smaller than this together."""
        self._largest_cost = 0
        self._scanned_at_bytes = 0

    def problem_with(self, kind: Kind, payload: bytes) -> errors.StoreError | None:
        """Returns the reason to reject a write, or None. A write that adds nothing is never rejected."""
        lessor, budget = self._machine.lessor, self._budget
        if kind == Kind.PUT:
            request = PutRequest.FromString(payload)
            return self._problem_with_puts([request]) if request.lease else None
        if kind == Kind.TXN and len(lessor):
            return self._problem_with_puts(list(_leased_puts(TxnRequest.FromString(payload))))
        if kind == Kind.LEASE_GRANT or (
            kind == Kind.ANNOUNCE and not lessor.exists(Announce.FromString(payload).lease_id)
        ):
            return errors.TooManyLeases() if self._used_bytes() + LEASE_BYTES > budget.leases else None
        if kind in AUTH_KINDS and self._used_bytes() + RECORD_COPIES * len(payload) > budget.users_and_roles:
            return errors.TooManyUsers()
        return None

    def _problem_with_puts(self, puts: list[PutRequest]) -> errors.StoreError | None:
        lessor, bytes_max = self._machine.lessor, self._budget.leases
        grown: dict[int, tuple[int, int]] = {}  # lease ID -> its number of keys and the size of their names
        added_bytes = 0
        for put in puts:
            lease, key = lessor.get(put.lease), put.key
            if lease is None or key not in lease.keys:  # This member may not have applied the grant yet.
                before = (0, 0) if lease is None else (len(lease.keys), name_bytes_of(lease))
                count, name_bytes = grown.get(put.lease, before)
                grown[put.lease] = count + 1, name_bytes + len(key)
                added_bytes += KEY_BYTES + len(key)
        if grown and self._used_bytes() + added_bytes > bytes_max:
            return errors.TooManyLeases()
        for count, name_bytes in grown.values():
            cost = scattered_cost(count, name_bytes)
            room = max(bytes_max - self._machine.resident_bytes - added_bytes, self._budget.small_deletions)
            if cost > room:
                return errors.LeaseTooLarge(count, self._budget.total)
        return None

    def _used_bytes(self) -> int:
        """Returns the memory of the state, plus what the deletion of the largest lease needs beyond the memory that is
        always left. A lease that this member would not have accepted does not count, because it can end in parts."""
        resident_bytes, budget = self._machine.resident_bytes, self._budget
        if abs(resident_bytes - self._scanned_at_bytes) > budget.state // RESCAN_FRACTION:
            room = budget.leases + budget.small_deletions // 2  # Writes in flight can exceed the threshold.
            costs = map(lease_cost, self._machine.lessor.large.values())
            self._largest_cost = max([cost for cost in costs if cost <= room], default=0)
            self._scanned_at_bytes = resident_bytes
        return resident_bytes + max(0, self._largest_cost - budget.small_deletions)


def _leased_puts(request: TxnRequest) -> Iterator[PutRequest]:
    for op in (*request.success, *request.failure):
        if op.request_put.lease:
            yield op.request_put
        elif op.HasField("request_txn"):
            yield from _leased_puts(op.request_txn)
