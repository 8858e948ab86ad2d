"""Quotas of prefixes: rejected writes, and exact usage compared with a naive model."""

import os
import shutil
import tempfile

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from kvstore.errors import InvalidQuota, PrefixQuotaExceeded, QuotaNotFound
from kvstore.member.commands import Kind
from kvstore.member.state.apply.quota_commands import count
from kvstore.pb.etcdserverpb_pb2 import PutRequest, TxnRequest
from kvstore.pb.internal_pb2 import Announce, AnnounceEnd, LeaseExpire
from kvstore.pb.quota_pb2 import QuotaRemoveRequest, QuotaSetRequest, QuotaSetResponse
from kvstore.shared.scheduler import run_to_end
from tests.support.depth import scaled
from tests.unit.state.harness import Replica, delete, matches, nested, put

KEYS = [
    b"a",
    b"a/",
    b"a/1",
    b"a/2",
    b"a/b",
    b"a/b/1",
    b"a/b/2",
    b"b",
    b"\xff",
    b"\xff\xff",
    b"a/" + b"l" * 600,
]
PREFIXES = [b"a", b"a/", b"a/b", b"a/b/", b"a/1", b"b", b"\xff", b"\xffz"]
keys = st.sampled_from(KEYS)
values = st.binary(max_size=6)
FAST = settings(max_examples=scaled(15), stateful_step_count=40)


@pytest.mark.parametrize("is_compacted", [False, True])
def test_usage_counted_before_the_proposal_is_brought_up_to_date(replica, is_compacted):
    replica.machine.scheduler.budget.items = 2
    for key in (b"a/kept", b"a/longer", b"a/gone", b"a/back", b"b"):
        replica.put(key, b"1")
    keyspace = replica.machine.keyspace
    counted = run_to_end(count(keyspace, b"a/"))
    assert (counted.keys, counted.bytes) == (4, 26 + 4)
    for key in (b"a/longer", b"a/new", b"a/passing", b"b/new"):
        replica.put(key, b"123")
    for key in (b"a/gone", b"a/back", b"a/passing"):
        replica.delete(key)
    replica.put(b"a/back", b"12")
    if is_compacted:
        replica.compact(keyspace.revision)
    request = QuotaSetRequest(prefix=b"a/", keys_max=9)
    request.MergeFromString(counted.SerializeToString())
    replica.do(Kind.QUOTA_SET, request)
    quota, recounted = replica.machine.quotas.get(b"a/"), run_to_end(count(keyspace, b"a/"))
    assert (quota.used_keys, quota.used_bytes) == (recounted.keys, recounted.bytes) == (4, 25 + 9)


class QuotasAgainstModel(RuleBasedStateMachine):
    """The model is a dictionary and the limits of each quota. It recomputes the usage for every check."""

    def __init__(self):
        super().__init__()
        self.directory = tempfile.mkdtemp()
        self.replica = Replica(self.directory)
        self.values = {}
        self.leases = {}
        self.limits = {}  # prefix -> (keys_max, bytes_max)
        self.next_lease = 1

    def teardown(self):
        self.replica.machine.abandon()
        shutil.rmtree(self.directory)

    def used(self, prefix, values):
        matching = {key: value for key, value in values.items() if key.startswith(prefix)}
        return len(matching), sum(len(key) + len(value) for key, value in matching.items())

    def fits(self, after):
        for prefix, limits in self.limits.items():
            before, proposed = self.used(prefix, self.values), self.used(prefix, after)
            for limit, old, new in zip(limits, before, proposed, strict=True):
                if limit and new > limit and new > old:
                    return False
        return True

    def write(self, new_values, apply_write):
        if self.fits(new_values):
            apply_write()
            self.values = new_values
            return True
        before = self.replica.values()
        with pytest.raises(PrefixQuotaExceeded):
            apply_write()
        assert self.replica.values() == before
        return False

    def attach(self, key, lease):
        for attached in self.leases.values():
            attached.discard(key)
        if lease:
            self.leases[lease].add(key)

    @rule(prefix=st.sampled_from(PREFIXES), keys_max=st.integers(0, 5), bytes_max=st.integers(0, 40))
    def set(self, prefix, keys_max, bytes_max):
        request = QuotaSetRequest(prefix=prefix, keys_max=keys_max, bytes_max=bytes_max)
        if keys_max or bytes_max:
            response = QuotaSetResponse.FromString(self.replica.do(Kind.QUOTA_SET, request)[1])
            assert (response.quota.used_keys, response.quota.used_bytes) == self.used(prefix, self.values)
            self.limits[prefix] = keys_max, bytes_max
        else:
            with pytest.raises(InvalidQuota):
                self.replica.do(Kind.QUOTA_SET, request)

    @rule(prefix=st.sampled_from(PREFIXES))
    def remove(self, prefix):
        request = QuotaRemoveRequest(prefix=prefix)
        if prefix in self.limits:
            self.replica.do(Kind.QUOTA_REMOVE, request)
            del self.limits[prefix]
        else:
            with pytest.raises(QuotaNotFound):
                self.replica.do(Kind.QUOTA_REMOVE, request)

    @rule(key=keys, value=values, plain=st.booleans())
    def put(self, key, value, plain):
        request = PutRequest(key=key, value=value, prev_kv=not plain)
        if self.write({**self.values, key: value}, lambda: self.replica.do(Kind.PUT, request)):
            self.attach(key, 0)

    @precondition(lambda self: self.values)
    @rule(data=st.data())
    def put_without_value(self, data):
        """Does not change any size, so it is never refused."""
        key = data.draw(st.sampled_from(sorted(self.values)))
        self.replica.do(Kind.PUT, PutRequest(key=key, ignore_value=True, ignore_lease=True))

    @rule(key=keys, end=st.sampled_from([b"", b"", b"\0", *KEYS]))
    def delete(self, key, end):
        self.replica.delete(key, end)
        for deleted_key in [candidate for candidate in self.values if matches(candidate, key, end)]:
            del self.values[deleted_key]
            self.attach(deleted_key, 0)

    @rule(
        puts=st.dictionaries(keys, values, max_size=4),
        ranges=st.lists(st.tuples(keys, st.sampled_from([b"", *KEYS])), max_size=2),
        is_nested=st.booleans(),
    )
    def txn(self, puts, ranges, is_nested):
        puts = {key: v for key, v in puts.items() if not any(matches(key, *pair) for pair in ranges)}
        operations = [delete(*pair) for pair in ranges] + [put(*pair) for pair in puts.items()]
        if is_nested:
            operations = [nested(*operations, otherwise=[put(b"a/never", b"x" * 100)])]
        deleted_keys = [key for key in self.values if any(matches(key, *pair) for pair in ranges)]
        after = {key: value for key, value in self.values.items() if key not in deleted_keys} | puts
        if self.write(after, lambda: self.replica.txn(TxnRequest(success=operations))):
            for key in [*deleted_keys, *puts]:
                self.attach(key, 0)

    @rule(key=keys, value=values)
    def put_leased(self, key, value):
        lease, self.next_lease = self.next_lease, self.next_lease + 1
        self.replica.grant(lease)
        self.leases[lease] = set()
        if self.write({**self.values, key: value}, lambda: self.replica.put(key, value, lease)):
            self.attach(key, lease)

    @precondition(lambda self: self.leases)
    @rule(data=st.data(), expires=st.booleans())
    def end_lease(self, data, expires):
        lease = data.draw(st.sampled_from(sorted(self.leases)))
        if expires:
            self.replica.do(Kind.LEASE_EXPIRE, LeaseExpire(leader=1, term=1, IDs=[lease]))
        else:
            self.replica.revoke(lease)
        for key in self.leases.pop(lease):
            del self.values[key]

    @rule(key=keys, value=values, leave=st.booleans())
    def announce(self, key, value, leave):
        lease, self.next_lease = self.next_lease, self.next_lease + 1
        request = Announce(lease_id=lease, ttl_ms=1000, session=lease, key=key, value=value)
        if not self.write({**self.values, key: value}, lambda: self.replica.do(Kind.ANNOUNCE, request)):
            assert self.replica.machine.lessor.get(lease) is None, "a rejected announcement left its lease"
            return
        self.attach(key, 0)
        self.leases[lease] = {key}
        if leave:
            self.replica.do(Kind.ANNOUNCE_END, AnnounceEnd(lease_id=lease, session=lease))
            del self.leases[lease], self.values[key]
        else:  # detach the key from the lease, because the model does not track instances
            self.replica.do(Kind.PUT, PutRequest(key=key, ignore_value=True))
            self.attach(key, 0)

    @rule(back=st.integers(0, 30))
    def compact(self, back):
        machine = self.replica.machine
        if machine.revision - back > machine.compact_revision:
            self.replica.compact(machine.revision - back)

    @rule()
    def turns(self):
        self.replica.turns()

    @rule(crash=st.booleans())
    def reopen(self, crash):
        self.replica.reopen(crash=crash)

    @rule()
    def install_a_snapshot(self):
        """Replaces the state by another member's, as when a member has fallen behind."""
        machine = self.replica.machine
        machine.flush()
        path = os.path.join(self.directory, "received")
        machine.database.snapshot_to(path)
        machine.switch_to(machine.database.open_snapshot(path))()

    @invariant()
    def agrees(self):
        assert self.replica.values() == self.values
        quotas = {quota.prefix: quota for quota in self.replica.machine.quotas.all()}
        assert set(quotas) == set(self.limits)
        for prefix, quota in quotas.items():
            assert (quota.used_keys, quota.used_bytes) == self.used(prefix, self.values), prefix
            assert (quota.keys_max, quota.bytes_max) == self.limits[prefix]


TestQuotasAgainstModel = QuotasAgainstModel.TestCase
TestQuotasAgainstModel.settings = FAST


def set_quota(replica, prefix, **limits):
    request = QuotaSetRequest(prefix=prefix, **limits)
    return QuotaSetResponse.FromString(replica.do(Kind.QUOTA_SET, request)[1]).quota


def rejection_message(do):
    with pytest.raises(PrefixQuotaExceeded) as raised:
        do()
    return raised.value.text.removeprefix("kvstore: ")


def test_rejection_names_prefix_limit_and_usage(replica):
    set_quota(replica, b"/team-a/", keys_max=2, bytes_max=100)
    replica.put(b"/team-a/1", b"x" * 41)
    assert rejection_message(lambda: replica.put(b"/team-a/2", b"x" * 60)) == (
        'quota on "/team-a/" exceeded: 100 bytes allowed, 50 in use, 69 more requested'
    )
    replica.put(b"/team-a/2", b"x")
    assert rejection_message(lambda: replica.put(b"/team-a/3")) == (
        'quota on "/team-a/" exceeded: 2 keys allowed, 2 in use, 1 more requested'
    )
    replica.put(b"/team-b/3", b"x" * 1000)
    assert replica.machine.quotas.get(b"/team-a/").refused == {"bytes": 1, "keys": 1, "qps": 0}


def test_other_limits_stay_unchanged(replica):
    set_quota(replica, b"p", keys_max=2, bytes_max=20, qps_max=7)
    changed = set_quota(replica, b"p", bytes_max=30)
    assert (changed.keys_max, changed.bytes_max, changed.qps_max) == (2, 30, 7)
    lifted = set_quota(replica, b"p", keys_max=0)
    assert (lifted.keys_max, lifted.bytes_max, lifted.qps_max) == (0, 30, 7)
    assert replica.machine.quotas.rate_limit_count == 1
    set_quota(replica, b"p", qps_max=0)
    assert replica.machine.quotas.rate_limit_count == 0
    with pytest.raises(InvalidQuota):
        set_quota(replica, b"p", bytes_max=0)


@pytest.mark.parametrize("prefix", [b"", b"x" * 501])
def test_invalid_prefixes(replica, prefix):
    with pytest.raises(InvalidQuota):
        set_quota(replica, prefix, keys_max=1)


def test_only_the_result_of_a_transaction_counts(replica):
    set_quota(replica, b"p", keys_max=2)
    replica.put(b"p1")
    rejection_message(lambda: replica.txn(TxnRequest(success=[put(b"p2"), put(b"p3")])))
    assert replica.values() == {b"p1": b""}
    replica.txn(TxnRequest(success=[put(b"p2"), put(b"p3"), delete(b"p1", b"p2")]))
