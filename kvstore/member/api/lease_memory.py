"""Rejects the writes that add leases or attach keys to them once leases fill the member's memory. Unlike other data,
leases and the names of their keys are always in memory."""

from __future__ import annotations

from kvstore.member.commands import Kind
from kvstore.member.state.machine import StateMachine
from kvstore.pb.etcdserverpb_pb2 import PutRequest, TxnRequest
from kvstore.transport.wire.client_memory import ClientMemory


class LeaseMemory:
    """Lets the leases grow in steps of 1/128 of the memory limit, for as long as the process has memory to spare."""

    def __init__(self, machine: StateMachine, memory: ClientMemory) -> None:
        self._machine = machine
        self._memory = memory
        self.bytes_max = machine.memory_bytes // 8
        """The size of the leases up to which admits() need not be called. It never falls, because Python reuses the
        memory of expired leases, but can seldom return it."""

    def admits(self, kind: Kind, payload: bytes) -> bool:
        """Returns whether a write that takes storage space may be proposed."""
        if kind == Kind.PUT and not PutRequest.FromString(payload).lease:
            return True
        if kind == Kind.TXN and not _attaches_keys(TxnRequest.FromString(payload)):
            return True
        if self._memory.is_exhausted():
            return False
        self.bytes_max = self._machine.lessor.memory_bytes + self._machine.memory_bytes // 128
        return True


def _attaches_keys(request: TxnRequest) -> bool:
    return any(
        op.request_put.lease or (op.HasField("request_txn") and _attaches_keys(op.request_txn))
        for op in (*request.success, *request.failure)
    )
