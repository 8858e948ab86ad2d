"""Reads of a key space, counted and timed: what the state machine and its mirror in another process have in common."""

from __future__ import annotations

from kvstore.member.state import ranges, txn
from kvstore.member.state.meters import StateMeter
from kvstore.member.state.mvcc import Keyspace
from kvstore.pb.etcdserverpb_pb2 import RangeRequest, TxnRequest


class Readable:
    keyspace: Keyspace
    """May be replaced. Reads in pieces then have to begin again."""
    meter: StateMeter

    def range(self, request: RangeRequest) -> tuple[int, bytes]:
        """(current revision, RangeResponse without its header). Raises Compacted, FutureRevision."""
        meter, single = self.meter, not request.range_end
        if not meter.times_read(single):
            return self.keyspace.revision, ranges.answer(self.keyspace, request)
        began, ok = meter.clock(), False
        try:
            answer = self.keyspace.revision, ranges.answer(self.keyspace, request)
            ok = True
        finally:
            meter.read(meter.clock() - began, ok, request.key, request.range_end)
        return answer

    def get(self, key: bytes) -> tuple[int, bytes]:
        """As range(), for a request with this key and nothing else."""
        meter = self.meter
        if not meter.times_read(single=True):
            return self.keyspace.revision, ranges.answer_get(self.keyspace, key)
        began = meter.clock()
        answer = self.keyspace.revision, ranges.answer_get(self.keyspace, key)
        meter.read(meter.clock() - began, True, key, b"")
        return answer

    def in_pieces(self, request: RangeRequest | TxnRequest) -> ranges.Pieces[tuple[int, ranges.Parts]]:
        """Answers a range, or a transaction with ranges only, a few milliseconds at a time. The result is (the
        revision when it began, response without header)."""
        if isinstance(request, RangeRequest):
            return ranges.in_pieces(self.keyspace, request)
        return txn.read_only(self.keyspace, request)
