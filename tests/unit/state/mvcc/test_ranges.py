"""Range requests, including etcd's quirks."""

import pytest

from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.shared.scheduler import STEP_BULK_ITEMS, run_to_end
from tests.unit.state.harness import Replica, read_page, tiny

KEY, VERSION, CREATE, MOD, VALUE = range(5)
NONE, ASCEND, DESCEND = range(3)


@pytest.fixture(params=[1, 2_000], ids=["key by key", "in one piece"])
def replica(tmp_path, request):
    """a=3 b=2 c=1 d=0 at revisions 2 to 5, and b put again at 6. The first three puts are flushed to LMDB."""
    replica = Replica(str(tmp_path), budget=tiny(request.param))
    for key, value in ((b"a", b"3"), (b"b", b"2"), (b"c", b"1")):
        replica.put(key, value)
    replica.machine.flush()
    replica.put(b"d", b"0")
    replica.put(b"b", b"2")
    return replica


@pytest.mark.parametrize(
    ("order", "target", "limit", "keys", "more"),
    [
        (NONE, KEY, 0, b"abcd", False),
        (NONE, KEY, 2, b"ab", True),
        (NONE, KEY, 4, b"abcd", False),
        (NONE, KEY, -1, b"abcd", False),
        (DESCEND, KEY, 0, b"dcba", False),
        (DESCEND, KEY, 1, b"d", True),
        (ASCEND, VALUE, 2, b"dc", True),
        (DESCEND, VALUE, 0, b"abcd", False),
        (NONE, VALUE, 2, b"cb", True),  # only the first three keys are sorted: etcd's own quirk
        (NONE, VALUE, 0, b"dcba", False),
        (ASCEND, VERSION, 0, b"acdb", False),
        (DESCEND, VERSION, 0, b"bacd", False),
        (ASCEND, CREATE, 0, b"abcd", False),
        (DESCEND, MOD, 0, b"bdca", False),
    ],
)
def test_order_and_limit(replica, order, target, limit, keys, more):
    response = replica.range(b"a", b"z", sort_order=order, sort_target=target, limit=limit)
    assert b"".join(kv.key for kv in response.kvs) == keys
    assert (response.more, response.count) == (more, 4)


def test_counts_without_keys(replica):
    for keys, count in (((b"a",), 1), ((b"a", b"c"), 2), ((b"x",), 0)):
        assert replica.range(*keys, count_only=True).count == count


@pytest.mark.parametrize("later", [0, STEP_BULK_ITEMS])
def test_total_count_at_a_past_revision(tmp_path, later):
    """Keys were created, deleted, created again and changed after that revision. If there are few later changes, the
    count is the current count with those changes undone. Otherwise all keys are counted.
    """
    replica = Replica(str(tmp_path))
    for number in range(600):
        replica.put(b"k%03d" % number, b"v")
    replica.delete(b"k0", b"k1")  # 100 keys
    past_revision, past_keys = replica.machine.revision, {b"k%03d" % number for number in range(100, 600)}
    replica.machine.flush()
    for number in range(50, 150):
        replica.put(b"k%03d" % number, b"again")
    replica.delete(b"k2", b"k3")
    for number in range(200, 210):
        replica.put(b"k%03d" % number, b"back")
    replica.put(b"k205x", b"new")
    replica.delete(b"k205x", b"")
    for _ in range(later):
        replica.put(b"other", b"")
    for number in range(0, 600, 60):
        start = b"k%03d" % number
        response = replica.range(start, b"l", revision=past_revision, limit=7)
        expected = sorted(key for key in past_keys if key >= start)
        assert ([kv.key for kv in response.kvs], response.count, response.more) == (
            expected[:7],
            len(expected),
            True,
        )
        assert {kv.mod_revision <= past_revision for kv in response.kvs} == {True}
        assert replica.range(start, b"l", revision=past_revision, count_only=True).count == len(expected)
    assert replica.range(b"k", b"l", count_only=True).count == 50 + 500 - 90


def test_a_page_stops_at_the_limit_in_bytes(replica):
    """Without the byte limit, a page of 1,000 values of 1 MB would read 1 GB in one step."""
    for key in (b"a", b"b", b"c"):
        replica.put(key, bytes(300))
    keyspace = replica.machine.keyspace
    keyspace.budget.bulk_items, keyspace.budget.bytes_max = 2_000, 400
    unflushed = read_page(keyspace, b"a", None)
    assert (unflushed.count, unflushed.next_key) == (2, b"b\0")
    replica.machine.flush()
    flushed = read_page(keyspace, b"a", None)
    assert (flushed.fields, flushed.next_key) == (unflushed.fields, b"b\0")


@pytest.mark.parametrize("options", [{"limit": 2}, {"count_only": True}, {}])
def test_writes_between_steps_do_not_show_at_the_revision_that_was_current(tmp_path, options):
    replica = Replica(str(tmp_path), budget=tiny(2))
    for number in range(20):
        replica.put(b"k%02d" % number, b"old")
    request = pb.RangeRequest(key=b"k", range_end=b"l", revision=replica.machine.revision, **options)
    job = replica.machine.reads.read(request)
    next(job)
    replica.put(b"k00", b"new")
    replica.put(b"k99", b"new")
    response = pb.RangeResponse.FromString(b"".join(run_to_end(job)[1]))
    assert response.count == 20 and all(kv.value == b"old" for kv in response.kvs)
