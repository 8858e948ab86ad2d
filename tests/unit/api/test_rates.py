"""Quotas of requests per second: token buckets, each member's share, and which requests count."""

import pytest

from kvstore.errors import PrefixQuotaExceeded
from kvstore.member.api.rates import RateLimits, txn_keys
from kvstore.member.state.mvcc.quotas import Quota, Quotas
from kvstore.pb import etcdserverpb_pb2 as pb


class Limits:
    """RateLimits with a clock that each request sets."""

    def __init__(self, quotas, members):
        self.now = 0.0
        self.rates = RateLimits(quotas, lambda: members, lambda: self.now)

    def admit(self, keys, now):
        self.now = now
        self.rates.admit(keys)


def limits(members=1, **rates):
    quotas = Quotas()
    for prefix, rate in rates.items():
        quotas.add(Quota(prefix.encode(), qps_max=rate))
    return Limits(quotas, members), quotas


def admitted_count(rates, key, now, tries):
    count = 0
    for _ in range(tries):
        try:
            rates.admit((key,), now)
        except PrefixQuotaExceeded:
            break
        count += 1
    return count


def test_burst_of_one_second_and_then_the_rate():
    rates, quotas = limits(p=10)
    assert admitted_count(rates, b"p1", 100.0, 50) == 10
    assert admitted_count(rates, b"p1", 100.05, 50) == 0
    assert admitted_count(rates, b"p1", 100.35, 50) == 3
    assert admitted_count(rates, b"p1", 1000.0, 50) == 10, "the bucket holds one second's worth of requests"
    assert admitted_count(rates, b"q", 1000.0, 50) == 50
    quota = quotas.get(b"p")
    assert quota is not None and quota.refused["qps"] == 4


def test_member_admits_its_share():
    rates, _ = limits(3, p=10)
    assert admitted_count(rates, b"p", 0.0, 50) == 3
    with pytest.raises(PrefixQuotaExceeded) as raised:
        rates.admit((b"p",), 0.0)
    assert raised.value.text == (
        'kvstore: quota on "p" exceeded: 10 requests per second allowed, 3.333 of them at this member, all in use; '
        "the next in 200 ms"
    )
    slow_rates, _ = limits(5, p=1)
    assert admitted_count(slow_rates, b"p", 0.0, 50) == 1, "a share of 0.2 admits one request every 5 s"
    assert admitted_count(slow_rates, b"p", 4.9, 50) == 0
    assert admitted_count(slow_rates, b"p", 5.0, 50) == 1


def test_request_counts_once_per_quota_unless_it_is_refused():
    rates, _ = limits(p=4, px=2)
    for _ in range(2):
        rates.admit((b"px1", b"px2", b"p"), 0.0)
    with pytest.raises(PrefixQuotaExceeded):
        rates.admit((b"p", b"px"), 0.0)
    assert admitted_count(rates, b"p", 0.0, 50) == 2, "a rejected request does not count for the outer quota"


def test_changed_and_removed_quotas():
    rates, quotas = limits(p=10)
    assert admitted_count(rates, b"p", 0.0, 50) == 10
    quotas.add(Quota(b"p", qps_max=2))
    assert admitted_count(rates, b"p", 0.5, 50) == 2
    quota = quotas.get(b"p")
    quotas.remove(quota)
    assert not quotas.rate_limit_count and admitted_count(rates, b"p", 0.5, 50) == 50
    quotas.add(Quota(b"q", qps_max=1))
    assert admitted_count(rates, b"q", 0.5, 50) == 1
    quotas.add(Quota(b"p", qps_max=10))
    assert admitted_count(rates, b"p", 0.5, 50) == 10, (
        "a new quota on the same prefix starts with a full bucket"
    )


def test_keys_of_a_transaction():
    inner = pb.TxnRequest(
        compare=[pb.Compare(key=b"c2")],
        success=[pb.RequestOp(request_put=pb.PutRequest(key=b"p"))],
        failure=[pb.RequestOp(request_range=pb.RangeRequest(key=b"r"))],
    )
    outer = pb.TxnRequest(
        compare=[pb.Compare(key=b"c1")],
        success=[pb.RequestOp(request_txn=inner)],
        failure=[pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=b"d")), pb.RequestOp()],
    )
    assert sorted(txn_keys(outer)) == [b"c1", b"c2", b"d", b"p", b"r"]
