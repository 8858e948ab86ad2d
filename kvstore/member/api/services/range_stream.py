"""etcdserverpb.KV.RangeStream (etcd 3.7): streams a range of any size in chunks, at one revision, with no time limit.

    request ─► read index ─► chunk ─► chunk ─► … ─► the rest is counted ─► last chunk: header, more, count
                                │ the client has not read the previous chunks
                                └──► wait for the client

Each small chunk is read in one scheduler step, and other calls run in between. The revision is not pinned between
chunks, because a slow client must not hold up compaction. If the revision is compacted, the stream fails as Range
would.

Chunks are in key order and unfiltered. A request with another order or a filter is read completely, as by Range, and
sent as one chunk; etcd rejects most such requests.
"""

from kvstore import errors
from kvstore.member.api.context import Context
from kvstore.member.api.server_stream import ServerStream
from kvstore.member.state.apply import checks
from kvstore.member.state.apply.responses import nested
from kvstore.member.state.encoding.key_ranges import key_range
from kvstore.member.state.encoding.protobuf import field, varint
from kvstore.member.state.mvcc import ranges
from kvstore.member.state.mvcc.read_view import ReadView
from kvstore.pb.etcdserverpb_pb2 import RangeRequest
from kvstore.rpc import StreamCall
from kvstore.shared.scheduler import Job

FIRST_KEYS = 10
"""The maximum number of keys in the first chunk, which is small so that it arrives early."""
BUFFER_BYTES_MAX = 1 << 20
_RANGE_RESPONSE, _MORE, _COUNT = b"\x0a", b"\x18\x01", b"\x20"
"""Protobuf encodings: the tag of the field range_response, the field more=true, and the tag of the field count."""


def _is_in_key_order(request: RangeRequest) -> bool:
    if request.sort_target == RangeRequest.KEY:
        return request.sort_order != RangeRequest.DESCEND
    return False  # Range sorts by any other target, even if sort_order is NONE


class RangeStream(ServerStream[RangeRequest]):
    """Serves one RangeStream RPC, pausing while the client is behind."""

    kind = RangeRequest

    def __init__(self, context: Context, call: StreamCall) -> None:
        super().__init__(call)
        self._context = context
        self._request = RangeRequest()
        self._revision = 0  # the revision at which the range is read; 0 before the first chunk
        self._header_revision = 0
        self._next_key = b""  # first key of the next chunk
        self._end_key: bytes | None = None
        self._sent_count = 0
        self._is_paused = False  # paused until the client has read more

    def begin(self, request: RangeRequest) -> None:
        self._request = request
        checks.check_range(request)
        self._context.rates.admit((request.key,))
        if request.serializable:
            self._on_read_index(None)
        else:
            self._context.driver.read(self._on_read_index)

    def _on_read_index(self, problem: errors.StoreError | None) -> None:
        if problem is not None:
            self.refuse(problem)
            return
        keyspace, request = self._context.machine.keyspace, self._request
        if not _is_in_key_order(request) or ranges.is_filtered(request):
            self._reply_in_one_chunk()
            return
        self._header_revision = keyspace.revision
        self._revision = request.revision if request.revision > 0 else keyspace.revision
        self._next_key, self._end_key = key_range(request.key, request.range_end)
        self._continue()

    def _reply_in_one_chunk(self) -> None:
        def answer() -> Job[None]:
            revision, parts = yield from self._context.machine.reads.read(self._request)
            self._call.send(
                b"".join(nested(_RANGE_RESPONSE, [self._context.headers.encode(revision), *parts]))
            )
            self.finish()

        self._context.long_calls.run(self._call, answer, self.refuse)

    def _continue(self) -> None:
        self._context.machine.scheduler.start(
            self._send_chunks(),
            client=self._context.guard.client_of(self._call),
            is_cancelled=lambda: self._ended,
            on_error=self.refuse,
        )

    def _send_chunks(self) -> Job[None]:
        request = self._request
        while not request.count_only and not 0 < request.limit <= self._sent_count:
            limit = request.limit - self._sent_count if request.limit > 0 else 0
            with self._view() as view:
                page = view.page(
                    self._next_key,
                    self._end_key,
                    limit if self._sent_count else min(limit or FIRST_KEYS, FIRST_KEYS),
                    bulk=not request.keys_only,
                )
            chunk = ranges.pairs(page.fields, keys_only=request.keys_only)
            if not self._context.client_memory.has_room(len(chunk)):
                self._context.client_memory.wait(len(chunk), self._call, self._continue, is_stream=True)
                return
            self._sent_count += page.count
            if page.next_key is None:
                self._end(chunk, self._sent_count)
                return
            self._next_key = page.next_key
            if chunk:
                self._call.send(field(_RANGE_RESPONSE, chunk))
            self._is_paused = self._call.buffered_bytes > BUFFER_BYTES_MAX
            if self._is_paused:
                return
            yield
        self._context.long_calls.run(self._call, self._count_rest, self.refuse)

    def _count_rest(self) -> Job[None]:
        with self._view() as view:
            rest = yield from view.count(self._next_key, self._end_key)
        self._end(b"", self._sent_count + rest)

    def _view(self) -> ReadView:
        keyspace = self._context.machine.keyspace
        keyspace.check_readable(self._revision)
        return ReadView(keyspace, self._revision)

    def _end(self, pairs: bytes, count: int) -> None:
        tail = _MORE if 0 < self._request.limit < count and not self._request.count_only else b""
        if count:
            tail += _COUNT + varint(count)
        self._call.send(
            field(_RANGE_RESPONSE, self._context.headers.encode(self._header_revision) + pairs + tail)
        )
        self.finish()

    def drained(self) -> None:
        if self._is_paused:
            self._is_paused = False
            self._continue()
