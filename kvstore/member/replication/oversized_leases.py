"""Deletes the keys of a lease in parts, if deleting them in one revision would exhaust the memory. Pure.

A member accepts no key that makes a lease so large (api/resident_state.py). Such a lease exists nevertheless after the
memory limit was lowered, or after a restore or an upgrade, and its expiry cannot be rejected.

    ending() ─► the lease counts as expired, under any leader ─► the leader proposes next_part() until the rest fits

Invariant: a lease that has lost a part of its keys in this way is never renewed.
"""

from typing import Final

from kvstore.member.state.deletion_cost import lease_cost
from kvstore.member.state.lessor import ENDED_MS, Lease
from kvstore.member.state.machine import StateMachine
from kvstore.pb.etcdserverpb_pb2 import Compare, TxnRequest
from kvstore.pb.internal_pb2 import LeaseCheckpoint

ENDING_VERSION: Final = 9
"""The feature version from which a leader expires a lease when it applies ending()."""
PART_KEYS: Final = 500
PART_BYTES: Final = 128 << 10
"""A part ends with the key that reaches this many keys, or this many bytes of names."""


def is_oversized(machine: StateMachine, lease_id: int) -> bool:
    lease = machine.lessor.get(lease_id)
    if lease is None or lease.session:  # An instance's lease has no checkpoints.
        return False
    return lease_cost(lease, machine.space.stored_bytes) > machine.deletion_room()


def ending(lease: Lease, term: int) -> bytes:
    """Returns a LEASE_CHECKPOINT command that makes a lease expire."""
    return LeaseCheckpoint(
        term=term, IDs=[lease.id], remaining_ms=[ENDED_MS], grant_indexes=[lease.grant_index]
    ).SerializeToString()


def next_part(lease: Lease) -> bytes:
    """Returns an encoded transaction that deletes some keys of a lease, unless one of them has left the lease."""
    request, size = TxnRequest(), 0
    for key in lease.keys:
        request.compare.add(key=key, target=Compare.LEASE, result=Compare.EQUAL, lease=lease.id)
        request.success.add().request_delete_range.key = key
        size += len(key)
        if len(request.success) >= PART_KEYS or size >= PART_BYTES:
            break
    return request.SerializeToString()
