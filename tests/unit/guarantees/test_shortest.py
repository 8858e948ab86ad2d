"""Tests the human-readable report of a violation."""

from collections import Counter

from kvstore.guarantees.all_checkers import find_violations
from kvstore.guarantees.history import History, KeyValue, Operation, Received, Revision, WatchRecord
from kvstore.guarantees.shortest import reduce, shortest
from kvstore.pb import etcdserverpb_pb2 as pb


def test_reduce_keeps_only_the_items_that_the_predicate_needs():
    assert reduce(range(1000), lambda part: {17, 900} <= set(part)) == [17, 900]


def put_history(watches=()):
    """Returns a history of 50 sequential puts of one key."""
    log, operations = [], []
    for version in range(1, 51):
        order, value = 10 * version, b"%d" % version
        log.append(
            Revision(version + 1, (KeyValue(b"k", value, 2, version + 1, version, 0),), order, order / 100)
        )
        request = pb.PutRequest(key=b"k", value=value)
        operations.append(Operation("c", order - 1, order + 1, request, pb.PutResponse(), version + 1))
    return History(log=log, operations=operations, watches=list(watches))


def test_a_stale_read_is_shown_with_the_write_that_it_missed():
    history = put_history()
    stale = pb.RangeResponse(count=1)
    stale.kvs.add(key=b"k", value=b"30", create_revision=2, mod_revision=31, version=30)
    history.operations.append(Operation("r", 499, 505, pb.RangeRequest(key=b"k"), stale, 31))
    [violation] = find_violations(history, Counter())
    lines = [line.partition("(")[0] for line in shortest(history, violation)]
    assert lines == ["c [299..301] PutRequest", "c [489..491] PutRequest", "r [499..505] RangeRequest"]


def test_a_watch_is_shown_up_to_its_wrong_response():
    request = pb.WatchCreateRequest(key=b"k", start_revision=2)
    responses = [pb.WatchResponse(created=True, header=pb.ResponseHeader(revision=9))]
    responses += [pb.WatchResponse(header=pb.ResponseHeader(revision=number)) for number in (1, 9, 9, 9)]
    watch = WatchRecord(
        "w", request, 95, [Received(response, 96 + index) for index, response in enumerate(responses)]
    )
    history = put_history([watch])
    [violation] = find_violations(history, Counter())
    assert [line for line in shortest(history, violation) if line.startswith("w")] == [
        'w [95] watches (key: "k" start_revision: 2)',
        "w [96] answer 1: created at revision 9",
        "w [97] answer 2: progress 1",
        "w [98] answer 3: progress 9",
    ]
