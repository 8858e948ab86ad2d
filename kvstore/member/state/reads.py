"""Answers read requests from the local key space, and measures them. Pure."""

from kvstore.member.state.apply import txn
from kvstore.member.state.meters import StateMeter
from kvstore.member.state.mvcc import ranges
from kvstore.member.state.mvcc.keyspace import Keyspace
from kvstore.pb.etcdserverpb_pb2 import RangeRequest, TxnRequest
from kvstore.shared.scheduler import Job


class Reads:
    """Serves ranges and read-only transactions. The caller waits for the read index, if the request needs one."""

    def __init__(self, keyspace: Keyspace, meter: StateMeter) -> None:
        self._keyspace = keyspace
        self._meter = meter

    def replaced(self, keyspace: Keyspace) -> None:
        """Called when a snapshot has replaced the key space."""
        self._keyspace = keyspace

    def range(self, request: RangeRequest) -> tuple[int, bytes]:
        """Returns the current revision and a RangeResponse without its header. Raises Compacted or FutureRevision."""
        meter, single = self._meter, not request.range_end
        if not meter.should_time_read(single):
            return self._keyspace.revision, ranges.answer(self._keyspace, request)
        began, ok = meter.clock(), False
        try:
            answer = self._keyspace.revision, ranges.answer(self._keyspace, request)
            ok = True
        finally:
            meter.read(meter.clock() - began, ok, request.key, request.range_end)
        return answer

    def get(self, key: bytes) -> tuple[int, bytes]:
        """Like range(), for a request that has a key and no options."""
        meter = self._meter
        if not meter.should_time_read(single=True):
            return self._keyspace.revision, ranges.answer_get(self._keyspace, key)
        began = meter.clock()
        answer = self._keyspace.revision, ranges.answer_get(self._keyspace, key)
        meter.read(meter.clock() - began, True, key, b"")
        return answer

    def read(self, request: RangeRequest | TxnRequest) -> Job[tuple[int, ranges.Parts]]:
        """Serves a range or a read-only transaction. Returns the revision at which the read began, and the response."""
        keyspace, revision = self._keyspace, self._keyspace.revision
        if isinstance(request, RangeRequest):
            return revision, (yield from ranges.read(keyspace, request))
        return revision, (yield from txn.read_only(keyspace, request))
