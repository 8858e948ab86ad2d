"""Applying an entry takes bounded memory, and the responses that are read afterwards equal those of the model."""

import tracemalloc
from random import Random

import pytest

from kvstore.guarantees import model
from kvstore.guarantees.history import Revision
from kvstore.guarantees.timeline import Timeline
from kvstore.member.commands import Kind
from kvstore.member.state.mvcc.read_view import ReadView
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.support.depth import scaled
from tests.support.transactions import Transactions
from tests.unit.state.harness import RecordingSink, Replica, delete, get, put, tiny, whole

KEYS = [b"k%02d" % number for number in range(12)] + [b"l" * 600 + b"%d" % number for number in range(3)]
VALUE_BYTES = 100_000
MANY_KEYS = [b"k%03d" % number for number in range(200)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(scaled(6)))
def test_deferred_responses_equal_the_model_after_further_writes_and_a_compaction(tmp_path, seed):
    rng, timeline = Random(seed), Timeline()
    replica = Replica(tmp_path, budget=tiny(rng.choice((2, 50)), bytes_max=rng.choice((1, 200, 1 << 20))))
    source = Transactions(rng, KEYS[: rng.choice((12, 15))], lambda: rng.randbytes(3), deleted_max=6)

    def expect(request):
        effect = model.evaluate(request, timeline, lambda lease: False)
        if effect.events:
            timeline.append(Revision(timeline.revision + 1, effect.events, order=0, at_s=0.0))
        return effect.response

    def overwrite():
        request = pb.TxnRequest(success=[put(key, rng.randbytes(3)) for key in rng.sample(KEYS, 8)])
        expect(request)
        replica.txn(request)

    for _ in range(30):
        for _ in range(3):  # ranges read up to two revisions back
            overwrite()
        request = source.next(timeline.revision, {kv.key for kv in timeline.range(b"", None)})
        expected = expect(request)
        [outcome] = replica.apply_only((Kind.TXN, request))
        revision, body = outcome
        with ReadView(replica.machine.keyspace, revision if isinstance(body, bytes) else body.oldest()):
            if rng.random() < 0.7:
                overwrite()
                replica.compact(timeline.revision)
            if rng.random() < 0.7:
                replica.turns()
            assert pb.TxnResponse.FromString(whole(replica.machine, outcome)[1]) == expected
    replica.machine.abandon()


@pytest.fixture
def large_replica(tmp_path):
    """A replica with 20 MB of stored values, whose limit for the events of one revision is 16 MiB."""
    replica = Replica(tmp_path, memory_bytes=64 << 20)
    for key in MANY_KEYS:
        replica.put(key, bytes(VALUE_BYTES))
    replica.machine.flush()
    yield replica
    replica.machine.abandon()


def transaction(*operations):
    return Kind.TXN, pb.TxnRequest(success=operations)


ENTRIES = {
    "a range between two puts": [transaction(put(b"k"), get(b"k", b"l"), put(b"kz"))],
    "gets between two puts": [transaction(put(b"k"), *map(get, MANY_KEYS), put(b"kz"))],
    "puts with prev_kv": [transaction(*[put(key, prev_kv=True) for key in MANY_KEYS])],
    "deletions with prev_kv": [transaction(*[delete(key, prev_kv=True) for key in MANY_KEYS])],
    "short range deletions": [transaction(*[delete(key, key + b"\0", prev_kv=True) for key in MANY_KEYS])],
    "many small transactions": [transaction(put(b"a"), get(key)) for key in MANY_KEYS],
    "many puts": [(Kind.PUT, pb.PutRequest(key=key, prev_kv=True)) for key in MANY_KEYS],
    "many deletions": [
        (Kind.DELETE_RANGE, pb.DeleteRangeRequest(key=key, prev_kv=True)) for key in MANY_KEYS
    ],
}


@pytest.mark.slow
@pytest.mark.parametrize("shape", ENTRIES)
def test_an_entry_that_returns_all_values_copies_few_of_them(large_replica, shape):
    tracemalloc.start()
    try:
        outcomes = large_replica.apply_only(*ENTRIES[shape])
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 20 * VALUE_BYTES
    assert (
        sum(len(whole(large_replica.machine, outcome)[1]) for outcome in outcomes)
        > len(MANY_KEYS) * VALUE_BYTES
    )


@pytest.mark.slow
@pytest.mark.parametrize("is_live", [True, False], ids=["live", "from the history"])
@pytest.mark.parametrize(
    "operations", [list(map(put, MANY_KEYS)), [delete(b"k", b"l")]], ids=["puts", "deletion"]
)
def test_a_watcher_is_canceled_if_the_previous_values_exceed_the_event_limit(
    large_replica, operations, is_live
):
    first, sinks = large_replica.machine.revision + 1, [RecordingSink() for _ in range(3)]

    def watch():
        for sink, start, prev_kv in zip(sinks, (first, first + 2, first), (True, True, False), strict=True):
            large_replica.machine.hub.watch(b"k", b"l", start, prev_kv=prev_kv, sink=sink)

    if is_live:
        watch()
    large_replica.put(b"k")
    large_replica.apply(transaction(*operations))
    large_replica.put(b"kz")
    if not is_live:
        watch()
    large_replica.turns()
    canceled, later, without_previous = sinks
    assert (canceled.keys, canceled.too_large_at) == ([(first, b"k")], first + 1)
    assert (later.keys, later.too_large_at) == ([(first + 2, b"kz")], None)
    assert {key for _, key in without_previous.keys} == {b"k", *MANY_KEYS, b"kz"}
    assert large_replica.machine.hub.watcher_count == 2
