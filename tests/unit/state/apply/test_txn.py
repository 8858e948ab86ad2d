"""Transactions as in etcd: compares, order of operations, and errors."""

from random import Random

import pytest

from kvstore import errors
from kvstore.member.commands import Kind, encode_batch
from kvstore.member.state.apply.responses import LateOperation
from kvstore.pb.etcdserverpb_pb2 import Compare, TxnRequest, TxnResponse
from kvstore.shared.scheduler import run_to_end
from tests.unit.state.harness import Replica, delete, get, nested, put, tiny, whole

GREATER, LESS, NOT_EQUAL = Compare.GREATER, Compare.LESS, Compare.NOT_EQUAL


@pytest.fixture
def replica(tmp_path):
    """A replica with k=1 (on lease 5) at revision 2, and l=2 at revision 3."""
    replica = Replica(str(tmp_path))
    replica.grant(5)
    replica.put(b"k", b"1", lease=5)
    replica.put(b"l", b"2")
    return replica


@pytest.mark.parametrize(
    ("compare", "holds"),
    [
        (Compare(key=b"k", target=Compare.VALUE, value=b"1"), True),
        (Compare(key=b"k", target=Compare.VALUE, result=LESS, value=b"2"), True),
        (Compare(key=b"k", target=Compare.VALUE), False),  # an unset target_union means an empty value
        (Compare(key=b"k", target=Compare.VERSION, version=1), True),
        (Compare(key=b"k", target=Compare.CREATE, result=GREATER, create_revision=1), True),
        (Compare(key=b"k", target=Compare.MOD, result=NOT_EQUAL, mod_revision=2), False),
        (Compare(key=b"k", target=Compare.LEASE, lease=5), True),
        (Compare(key=b"k", target=Compare.VERSION, value=b"1"), False),  # the unset `version` counts as 0
        (Compare(key=b"x", target=Compare.VERSION, version=0), True),
        (Compare(key=b"x", target=Compare.CREATE, result=LESS, create_revision=1), True),
        (Compare(key=b"x", target=Compare.LEASE), True),
        # VALUE fails for a missing key.
        (Compare(key=b"x", target=Compare.VALUE, result=NOT_EQUAL, value=b"1"), False),
        (Compare(key=b"k", range_end=b"m", target=Compare.VERSION, version=1), True),
        (Compare(key=b"k", range_end=b"m", target=Compare.VALUE, value=b"1"), False),
        (Compare(key=b"x", range_end=b"z", target=Compare.MOD, mod_revision=0), True),
        (Compare(key=b"x", range_end=b"z", target=Compare.VALUE, result=NOT_EQUAL, value=b"1"), False),
        (Compare(key=b"k", target=9, version=7), True),
        (Compare(key=b"k", result=9, version=7), True),
    ],
)
def test_compares(replica, compare, holds):
    assert replica.txn(TxnRequest(compare=[compare])).succeeded is holds


@pytest.mark.parametrize(
    ("failing", "error"),
    [
        (put(b"z", lease=99), errors.LeaseNotFound),
        (put(b"z", ignore_value=True), errors.KeyNotFound),
        (put(b"z", b"1", ignore_lease=True), errors.KeyNotFound),
        (get(b"k", revision=4), errors.FutureRevision),
        (get(b"k", revision=-2), errors.Compacted),
        (nested(put(b"z", lease=99)), errors.LeaseNotFound),
        (nested(get(b"k", revision=4)), errors.FutureRevision),
    ],
)
def test_one_failing_operation_aborts_all(replica, failing, error):
    with pytest.raises(error):
        replica.txn(TxnRequest(success=[put(b"a"), failing]))
    assert (sorted(replica.values()), replica.machine.revision) == ([b"k", b"l"], 3)


def test_range_below_the_compaction_revision_aborts(replica):
    """Compaction is an entry of the log, so the outcome is the same on every member, whatever its physical
    compaction has removed. etcd's issue 18667 describes members that diverged in this case.
    """
    replica.put(b"k", b"3")
    replica.compact(3)
    for _ in range(2):
        with pytest.raises(errors.Compacted):
            replica.txn(TxnRequest(success=[put(b"a"), get(b"k", revision=2)]))
        assert replica.txn(TxnRequest(success=[get(b"k", revision=3)])).responses
        replica.turns()


def test_read_only_transaction_equals_a_replicated_one(replica):
    request = TxnRequest(success=[get(b"k"), get(b"\0", b"\0", revision=2)])
    revision, body = run_to_end(replica.machine.reads.read(request))
    replicated = replica.txn(request)
    replicated.ClearField("header")
    assert (revision, TxnResponse.FromString(b"".join(body))) == (3, replicated)
    with pytest.raises(errors.Compacted):
        run_to_end(replica.machine.reads.read(TxnRequest(success=[get(b"k", revision=-2)])))


def test_negative_revisions(replica):
    """etcd's compaction revision is -1 until the first compaction."""
    replica.put(b"k", b"v")
    assert replica.txn(TxnRequest(success=[get(b"k", revision=-1)])).responses[0].response_range.count == 1
    with pytest.raises(errors.Compacted):
        replica.txn(TxnRequest(success=[get(b"k", revision=-2)]))
    replica.compact(2)
    with pytest.raises(errors.Compacted):
        replica.txn(TxnRequest(success=[get(b"k", revision=-1)]))


def test_ranges_are_read_later_by_the_member_that_responds(replica):
    """Reading ranges while applying would delay all other writes. Each range is read later, but sees exactly the
    writes that precede it."""
    everything = get(b"\0", b"\0")
    operations = [
        everything,
        put(b"a"),
        get(b"a", b"b"),
        get(b"k", b"z"),
        nested(delete(b"k", b"l")),
        get(b"k", b"z"),
    ]
    entry = encode_batch(
        [(Kind.TXN, TxnRequest(success=operations).SerializeToString())], origin=9, incarnation=1, sequence=1
    )
    machine = replica.machine
    index = machine.applied_index + 1
    while (outcomes := machine.apply(index, 1, entry)) is None:
        pass
    assert sum(isinstance(part, LateOperation) for part in outcomes[0][1].parts) == 4
    replica.log.append(b"")
    replica.put(b"k", b"later")
    response = TxnResponse.FromString(whole(machine, outcomes[0])[1])
    keys_by_range = [
        [kv.key for kv in operation.response_range.kvs]
        for operation in response.responses
        if operation.HasField("response_range")
    ]
    assert keys_by_range == [[b"k", b"l"], [b"a"], [b"k", b"l"], [b"l"]]


@pytest.mark.slow
@pytest.mark.parametrize("items", [1, 2, 3])
def test_result_does_not_depend_on_the_budget_of_a_step(tmp_path, items):
    """The fast path must run all operations of either branch, or leave the transaction to the general executor."""
    rng, keys = Random(items), [b"%d" % number for number in range(5)]
    limited, unlimited = Replica(tmp_path / "limited", budget=tiny(items)), Replica(tmp_path / "unlimited")

    def branch():
        return [
            rng.choice([put(key, b"v"), get(key), delete(key)]) for key in rng.sample(keys, rng.randrange(6))
        ]

    for _ in range(200):
        compares = [Compare(key=key, result=GREATER, version=0) for key in rng.sample(keys, rng.randrange(4))]
        request = TxnRequest(compare=compares, success=branch(), failure=branch())
        assert limited.txn(request) == unlimited.txn(request)
        assert limited.values() == unlimited.values()
