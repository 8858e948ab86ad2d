"""Estimates the memory that applying a write needs, for writes that can need far more than their encoded size.

A committed entry cannot be rejected: one that does not fit into memory would crash every member, and again after each
restart. The member that receives a write therefore rejects it if it alone would not fit. Otherwise the write gets a
*weight*, its estimated memory in bytes, which limits how many such writes can share a log entry (api/writes.py).
long_ranges.py checks deletions.
"""

from typing import Final

from kvstore import errors
from kvstore.member.api.writes import WEIGHT_MAX
from kvstore.member.state.machine import StateMachine
from kvstore.pb.etcdserverpb_pb2 import PutRequest, TxnRequest
from kvstore.shared.memory_budget import MemoryBudget

OPERATION_BYTES: Final = 256
"""The weight of a comparison or an operation, which a request can encode in as few as five bytes."""


def weigh_put(request: PutRequest) -> int:
    """Returns the weight of a put. A put with ignore_value gets the maximum weight, because it copies the key's
    current value, which may grow to any size before the put is applied."""
    return WEIGHT_MAX if request.ignore_value else 0


def weigh_txn(machine: StateMachine, request: TxnRequest) -> int:
    """Returns the weight of a transaction, counting both of its branches. Raises TransactionTooLarge."""
    memory = MemoryBudget(machine.memory_bytes)
    operations = copied_value_bytes = weight = 0
    unvisited = [request]
    while unvisited:
        txn = unvisited.pop()
        operations += len(txn.compare) + len(txn.success) + len(txn.failure)
        if operations > memory.operations:
            raise errors.TransactionTooLarge("has too many operations", memory.total)
        for ops in (txn.success, txn.failure):
            for op in ops:
                if op.HasField("request_txn"):
                    unvisited.append(op.request_txn)
                elif op.request_put.ignore_value and op.request_put.key:
                    copied_value_bytes += machine.keyspace.stored_size(op.request_put.key)
                    weight = WEIGHT_MAX
    if copied_value_bytes > memory.kept_values:
        raise errors.TransactionTooLarge("keeps too many large values with ignore_value", memory.total)
    return max(weight, OPERATION_BYTES * operations)
