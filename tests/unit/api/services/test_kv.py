"""Long ranges are counted and read over several event loop iterations, so that other calls can run."""

import pytest

from kvstore.member.api.services.kv import KvService
from kvstore.member.state.mvcc.key_counts import PastCounts
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.shared.scheduler import STEP_BULK_ITEMS
from tests.support.fakes import FakeCall
from tests.unit.api.harness import ServiceHarness
from tests.unit.state.harness import Replica

KEY_COUNT = 3 * STEP_BULK_ITEMS
WHOLE_RANGE = {"key": b"k", "range_end": b"l"}
PAGE = WHOLE_RANGE | {"limit": 10}


class Store(ServiceHarness):
    """The KV service on a replica with many keys."""

    def __init__(self, folder):
        super().__init__(Replica(folder))
        for number in range(KEY_COUNT):
            self.replica.put(b"k%06d" % number, b"")
        self.replica.machine.flush()
        self.run()  # Jobs that the flush has left would delay the start of the first call.
        self.service = KvService(self.context)

    def ask(self, client="", **fields):
        call = FakeCall({})
        call.client = client
        self.service.range(call, pb.RangeRequest(**fields).SerializeToString())
        return call

    def transact(self, request):
        call = FakeCall({})
        self.service.txn(call, request.SerializeToString())
        return call


@pytest.fixture
def store(tmp_path):
    store = Store(str(tmp_path))
    yield store
    store.replica.machine.abandon()


def test_first_page_takes_several_iterations_and_the_next_one_is_immediate(store):
    revision = store.replica.machine.revision
    first = store.ask(**PAGE)
    assert not first.sent
    store.replica.put(b"k000000x", b"")  # The read has begun, so its response omits this key.
    assert store.run() >= 2
    response = pb.RangeResponse.FromString(first.sent[0])
    assert response.header.revision == revision
    assert (len(response.kvs), response.count, response.more) == (10, KEY_COUNT, True)
    second = store.ask(**PAGE | {"key": response.kvs[-1].key + b"\0", "revision": revision})
    store.run()
    assert pb.RangeResponse.FromString(second.sent[0]).count == KEY_COUNT - 10
    third = store.ask(**PAGE | {"key": b"k000100", "revision": revision})
    assert pb.RangeResponse.FromString(third.sent[0]).count == KEY_COUNT - 100, (
        "the counts from the second page are cached"
    )


def test_count_at_a_revision_that_is_compacted_meanwhile(store):
    before = store.replica.range(b"k", b"l", count_only=True).count
    keyspace = store.replica.machine.keyspace
    keyspace._counts = None
    keyspace._past_counts = PastCounts()
    store.replica.put(b"k", b"")
    revision = store.replica.put(b"k", b"")
    store.replica.put(b"k", b"")
    call = store.ask(**PAGE | {"revision": revision})
    assert not call.sent
    store.replica.compact(store.replica.machine.revision)
    store.run()
    assert pb.RangeResponse.FromString(call.sent[0]).count == before + 1


def test_a_long_range_is_complete_though_its_revision_is_compacted_meanwhile(store):
    machine = store.replica.machine
    store.replica.put(b"k000001", b"then")
    revision = machine.revision
    calls = [store.ask("one", **WHOLE_RANGE), store.ask("another", **WHOLE_RANGE, revision=revision)]
    for _ in range(len(store.due)):  # let the second client's call start
        store.due.popleft()()
    store.replica.put(b"k000001", b"later")
    store.replica.compact(store.replica.put(b"k000001", b"last"))
    machine.flush()
    while not all(call.sent for call in calls):
        assert machine.compactor.removed_revision < machine.compact_revision
        store.replica.step()
    for call in calls:
        response = pb.RangeResponse.FromString(call.sent[0])
        assert response.header.revision == revision
        assert [kv.value for kv in response.kvs if kv.key == b"k000001"] == [b"then"]
    store.run()
    store.replica.turns()
    assert machine.compactor.removed_revision == machine.compact_revision, "no call holds the revision"


def test_a_transaction_of_long_ranges_is_read_at_one_revision_while_others_write(store):
    machine = store.replica.machine
    revision, before = machine.revision, store.replica.range(**WHOLE_RANGE)
    all_exist = pb.Compare(target=pb.Compare.VERSION, result=pb.Compare.GREATER, version=0, **WHOLE_RANGE)
    range_fields = [
        WHOLE_RANGE,
        {"key": b"k000001"},
        WHOLE_RANGE | {"limit": 3},
        WHOLE_RANGE | {"count_only": True},
    ]
    ranges = [pb.RequestOp(request_range=pb.RangeRequest(**fields)) for fields in range_fields]
    call = store.transact(pb.TxnRequest(compare=[all_exist], success=ranges))
    iterations = 0
    while store.due:
        iterations += 1
        store.replica.put(b"k000001", b"in turn %d" % iterations)
        store.replica.put(b"kz%d" % iterations, b"")
        store.due.popleft()()
    assert iterations >= 2 * (before.count // STEP_BULK_ITEMS) - 1
    response = pb.TxnResponse.FromString(call.sent[0])
    assert (response.header.revision, response.succeeded) == (revision, True)
    full_range, single_key, limited_range, count_only = (
        operation.response_range for operation in response.responses
    )
    assert (list(full_range.kvs), full_range.count) == (list(before.kvs), before.count)
    assert [single_key.kvs[0]] == [kv for kv in before.kvs if kv.key == b"k000001"]
    assert single_key.header.revision == revision
    assert (list(limited_range.kvs), limited_range.count, limited_range.more) == (
        list(before.kvs[:3]),
        before.count,
        True,
    )
    assert (list(count_only.kvs), count_only.count) == ([], before.count)
