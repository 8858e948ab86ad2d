"""RangeStream returns the same data as Range, even during writes, and waits for a slow client."""

import pytest

from kvstore import errors
from kvstore.member.api.services.range_stream import BUFFER_BYTES_MAX, FIRST_KEYS, RangeStream
from kvstore.pb.etcdserverpb_pb2 import RangeRequest, RangeResponse, RangeStreamResponse
from kvstore.rpc import Status
from tests.support.fakes import FakeCall
from tests.unit.api.harness import ServiceHarness
from tests.unit.state.harness import Replica

ALL = {"key": b"k", "range_end": b"l"}


class Call(FakeCall):
    reads = True
    """Whether the client reads the messages. If not, they accumulate in the buffer."""

    def send(self, message):
        super().send(message)
        if not self.reads:
            self.buffered_bytes += len(message)

    @property
    def responses(self):
        return [RangeStreamResponse.FromString(message).range_response for message in self.sent]


class Store(ServiceHarness):
    def ask(self, call, **fields):
        stream = RangeStream(self.context, call)
        stream.message(RangeRequest(**fields).SerializeToString())
        return stream

    def unary_response(self, **fields):
        revision, body = self.replica.machine.reads.range(RangeRequest(**fields))
        return RangeResponse.FromString(self.context.headers.encode(revision) + body)


@pytest.fixture
def store(tmp_path):
    store = Store(Replica(str(tmp_path)))
    for number in range(60):
        store.replica.put(b"k%04d" % number, b"v" * number)
    yield store
    store.replica.machine.abandon()


def joined(chunks):
    merged = RangeResponse()
    for chunk in chunks:
        merged.MergeFrom(chunk)
    return merged


@pytest.mark.parametrize(
    "fields",
    [
        ALL,
        {**ALL, "limit": 7},
        {**ALL, "limit": 60},
        {**ALL, "limit": 25},
        {**ALL, "keys_only": True},
        {**ALL, "count_only": True},
        {**ALL, "count_only": True, "limit": 5},
        {**ALL, "revision": 31},
        {**ALL, "serializable": True},
        {"key": b"k0003"},
        {"key": b"k0003", "range_end": b"\0"},
        {"key": b"nothing"},
        {"key": b"x", "range_end": b"\0"},
        {**ALL, "sort_order": RangeRequest.ASCEND},
        {**ALL, "sort_order": RangeRequest.DESCEND, "limit": 3},
        {**ALL, "sort_target": RangeRequest.VALUE},
        {**ALL, "min_mod_revision": 30},
        {"key": b"k0003", "sort_target": RangeRequest.MOD},
    ],
    ids=str,
)
def test_chunks_together_equal_the_range(store, fields):
    call = Call()
    store.ask(call, **fields)
    store.run()
    assert call.ended == (0, "")
    assert joined(call.responses) == store.unary_response(**fields)
    assert all(not chunk.HasField("header") and not chunk.count for chunk in call.responses[:-1])


@pytest.mark.parametrize("is_compacted", [False, True])
def test_chunks_have_one_revision_or_the_stream_ends(store, is_compacted):
    expected, call = store.unary_response(**ALL), Call()
    store.ask(call, **ALL)
    assert len(call.responses[0].kvs) == FIRST_KEYS
    store.replica.put(b"k0059", b"later")
    store.replica.delete(b"k0030")
    if is_compacted:
        store.replica.compact(store.replica.machine.revision)
    store.run()
    if is_compacted:
        assert call.ended == (Status.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted")
    else:
        assert joined(call.responses) == expected


def test_stream_waits_for_a_slow_client(store):
    for number in range(40):
        store.replica.put(b"k%04d" % number, b"v" * 200_000)
    call = Call()
    call.reads = False
    stream = store.ask(call, **ALL)
    store.run()
    assert call.ended is None
    assert BUFFER_BYTES_MAX < call.buffered_bytes < BUFFER_BYTES_MAX + (1 << 20)
    call.reads, call.buffered_bytes = True, 0
    stream.drained()
    store.run()
    assert joined(call.responses) == store.unary_response(**ALL)


def test_cancelled_stream_reads_nothing_more(store):
    call = Call()
    store.ask(call, **ALL).cancelled()
    store.run()
    assert (len(call.sent), call.ended) == (1, None)


def test_refused_requests(store):
    for fields, status in (
        ({"key": b""}, Status.INVALID_ARGUMENT),
        ({**ALL, "revision": 1000}, Status.OUT_OF_RANGE),
        ({**ALL, "revision": 1000, "sort_order": RangeRequest.DESCEND}, Status.OUT_OF_RANGE),
    ):
        call = Call()
        store.ask(call, **fields)
        store.run()
        assert call.ended is not None and call.ended[0] == status, fields
    store.read_fails = errors.NoLeader()
    call = Call()
    store.ask(call, **ALL)
    assert call.ended == (Status.UNAVAILABLE, "etcdserver: no leader")
