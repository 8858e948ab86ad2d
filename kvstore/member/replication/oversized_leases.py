"""Deletes the keys of a lease in parts, if deleting them in one revision would exhaust the memory. Pure.

A member accepts no key that makes a lease so large (api/resident_state.py). Such a lease exists nevertheless after the
memory limit was lowered, or after a restore or an upgrade, and its expiry cannot be rejected.
"""

from typing import Final

from kvstore.member.state.deletion_cost import lease_cost
from kvstore.member.state.machine import StateMachine
from kvstore.pb.etcdserverpb_pb2 import Compare, TxnRequest

PART_KEYS: Final = 500
PART_BYTES: Final = 128 << 10
"""A part ends with the key that reaches this many keys, or this many bytes of names."""


def is_oversized(machine: StateMachine, lease_id: int) -> bool:
    lease = machine.lessor.get(lease_id)
    return lease is not None and lease_cost(lease, machine.space.stored_bytes) > machine.deletion_room()


def next_part(machine: StateMachine, lease_id: int) -> bytes:
    """Returns an encoded transaction that deletes some keys of a lease, unless one of them has left the lease."""
    lease, request, size = machine.lessor.get(lease_id), TxnRequest(), 0
    assert lease is not None, "only an existing lease is oversized"
    for key in lease.keys:
        request.compare.add(key=key, target=Compare.LEASE, result=Compare.EQUAL, lease=lease_id)
        request.success.add().request_delete_range.key = key
        size += len(key)
        if len(request.success) >= PART_KEYS or size >= PART_BYTES:
            break
    return request.SerializeToString()
