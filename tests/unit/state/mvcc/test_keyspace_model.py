"""The key space compared with a naive model: writes, reads at every revision, compaction, restarts, crashes."""

import shutil
import tempfile
from itertools import starmap

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from kvstore.errors import Compacted, FutureRevision
from kvstore.pb.etcdserverpb_pb2 import Compare, TxnRequest
from tests.support.depth import scaled
from tests.unit.state.harness import Model, Replica, delete, get, hash_kv, put

PREFIX = b"p" * 499
KEYS = [
    b"a",
    b"a\0",
    b"ab",
    b"b",
    b"b\xff",
    b"\xff\xff",
    PREFIX,
    PREFIX + b"\0",
    PREFIX + b"q",
    PREFIX + b"q\0",
    PREFIX + b"qa",
    PREFIX + b"qa" + b"z" * 12,
    PREFIX + b"q\xff",
    PREFIX + b"r",
    PREFIX + b"r" * 2000,
]
keys = st.sampled_from(KEYS)
ends = st.sampled_from([b"", b"", b"\0", *KEYS])
values = st.binary(max_size=4)
FAST = settings(max_examples=scaled(30), stateful_step_count=50)


class KeyspaceAgainstModel(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.directory = tempfile.mkdtemp()
        self.replica = Replica(self.directory)
        self.model = Model()

    def teardown(self):
        self.replica.machine.abandon()
        shutil.rmtree(self.directory)

    @rule(key=keys, value=values)
    def put(self, key, value):
        self.model.write({key: (value, 0)}, set())
        assert self.replica.put(key, value) == self.model.revision

    @rule(key=keys, end=ends)
    def delete(self, key, end):
        self.model.write({}, {kv.key for kv in self.model.within(key, end)})
        assert self.replica.delete(key, end) == self.model.revision

    @rule(puts=st.dictionaries(keys, values, max_size=4), gone=st.sets(keys, max_size=3), guard=keys)
    def txn(self, puts, gone, guard):
        """A transaction that writes if the guard key exists, and then reads the whole store."""
        request = TxnRequest(compare=[Compare(key=guard, target=Compare.VERSION, result=Compare.GREATER)])
        deletes = sorted(gone - puts.keys())
        request.success.extend([*map(delete, deletes), *starmap(put, puts.items()), get(b"\0", b"\0")])
        guard_exists = guard in self.model.now
        if guard_exists:
            self.model.write({key: (value, 0) for key, value in puts.items()}, set(deletes))
        response = self.replica.txn(request)
        assert response.succeeded == guard_exists
        assert response.header.revision == self.model.revision
        if guard_exists:
            range_response = response.responses[-1].response_range
            assert list(range_response.kvs) == self.model.within(b"\0", b"\0")
            assert range_response.header.revision == self.model.revision

    @rule(key=keys, end=ends, back=st.integers(-1, 60), limit=st.integers(0, 4), keys_only=st.booleans())
    def range(self, key, end, back, limit, keys_only):
        revision = max(self.model.revision - back, 1)
        try:
            response = self.replica.range(key, end, revision=revision, limit=limit, keys_only=keys_only)
        except FutureRevision:
            assert revision > self.model.revision
            return
        except Compacted:
            assert revision < self.model.compacted
            return
        expected = self.model.within(key, end, revision)
        assert response.count == len(expected)
        assert response.more == (0 < limit < len(expected))
        returned = expected[:limit] if limit else expected
        assert [kv.key for kv in response.kvs] == [kv.key for kv in returned]
        if not keys_only:
            assert list(response.kvs) == returned

    @rule(back=st.integers(0, 30))
    def compact(self, back):
        revision = self.model.revision - back
        if revision <= self.model.compacted:
            with pytest.raises(Compacted):
                self.replica.compact(revision)
        else:
            self.replica.compact(revision)
            self.model.compacted = revision

    @rule()
    def turn(self):
        self.replica.step()

    @rule()
    def turns(self):
        self.replica.turns()

    @precondition(lambda self: self.model.revision > 1)
    @rule(crash=st.booleans())
    def reopen(self, crash):
        before = hash_kv(self.replica.machine)
        self.replica.reopen(crash=crash)
        assert hash_kv(self.replica.machine) == before

    @invariant()
    def agrees(self):
        machine = self.replica.machine
        assert machine.revision == self.model.revision
        assert machine.compact_revision == self.model.compacted
        assert list(self.replica.range(b"\0", b"\0").kvs) == self.model.within(b"\0", b"\0")
        assert machine.durable_index <= machine.applied_index == len(self.replica.log)


TestKeyspaceAgainstModel = KeyspaceAgainstModel.TestCase
TestKeyspaceAgainstModel.settings = FAST


@pytest.mark.parametrize("size", [499, 500, 501, 511, 512, 70_000, 1_500_000])
def test_keys_up_to_the_request_limit(size, replica):
    """Keys may be longer than LMDB's limit of 511 bytes."""
    key = b"p" * size
    replica.put(key, b"1")
    replica.put(key + b"x", b"2")
    replica.reopen(crash=False)
    assert replica.values() == {key: b"1", key + b"x": b"2"}
    replica.delete(key)
    replica.compact(replica.delete(key + b"x"))
    replica.put(b"a")
    replica.compact(replica.machine.revision)
    replica.turns()
    replica.reopen(crash=False)
    assert list(replica.values()) == [b"a"]
    assert replica.machine.storage.reader.latest(key) is None
    replica.machine.abandon()
