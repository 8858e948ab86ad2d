"""Enforces quotas on requests per second, with a token bucket for each prefix on each member. Pure: `now` is passed
in.

Each member allows an equal share of the quota, without asking the others, so that all together never allow more. A
client that uses one member only gets that member's share.

These count: Range, RangeStream, Put, DeleteRange, Txn and each announcement, once for each quota whose prefix matches
one of its keys or range starts, including the compares of a transaction. Requests that fail for other reasons count as
well. Watches, leases, locks and elections do not.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from kvstore import errors
from kvstore.member.state.mvcc.quotas import Quota, Quotas, shown
from kvstore.pb.etcdserverpb_pb2 import TxnRequest
from kvstore.shared.token_bucket import TokenBucket


class RateLimits:
    def __init__(self, quotas: Quotas, member_count: Callable[[], int], now: Callable[[], float]) -> None:
        self._now = now
        self._quotas = quotas
        self._member_count = member_count
        self._buckets: dict[bytes, TokenBucket] = {}

    def admit(self, keys: Iterable[bytes]) -> None:
        """Counts one request on these keys. Raises PrefixQuotaExceeded, and then counts nothing."""
        if not self._quotas.rated:
            return
        now = self._now()
        asked = {quota.prefix: quota for key in keys for quota in self._rated(key)}
        if not asked:
            return
        members = max(1, self._member_count())
        buckets = []
        for prefix in sorted(asked):
            quota = asked[prefix]
            share = quota.qps_max / members
            bucket = self._bucket(prefix, share, now)
            if bucket.refill(now) < 1:
                quota.refused["qps"] += 1
                raise errors.PrefixQuotaExceeded(_reason(quota, share, bucket.wait_s()))
            buckets.append(bucket)
        for bucket in buckets:  # only now, so that a refused request counts for none
            bucket.take(now)

    def _rated(self, key: bytes) -> Iterator[Quota]:
        quota = self._quotas.innermost(key)
        while quota is not None:
            if quota.qps_max:
                yield quota
            quota = quota.outer

    def _bucket(self, prefix: bytes, per_s: float, now: float) -> TokenBucket:
        """The prefix's bucket, which holds the requests of one second, but at least one."""
        burst = max(per_s, 1.0)
        bucket = self._buckets.get(prefix)
        if bucket is not None:
            bucket.set_rate(per_s=per_s, burst=burst, now=now)
            return bucket
        if len(self._buckets) >= self._quotas.rated:  # some belong to removed quotas
            self._buckets = {old: kept for old, kept in self._buckets.items() if self._quotas.get(old)}
        bucket = self._buckets[prefix] = TokenBucket(per_s=per_s, burst=burst, now=now)
        return bucket


def _reason(quota: Quota, share: float, wait_s: float) -> str:
    text = f"quota on {shown(quota.prefix)} exceeded: {quota.qps_max} requests a second allowed"
    if share < quota.qps_max:
        text += f", {share:.4g} of them at this member"
    return f"{text}, all in use; the next in {max(1, round(wait_s * 1000))} ms"


def txn_keys(request: TxnRequest) -> Iterator[bytes]:
    """The keys of all compares and operations, in both branches and nested transactions."""
    for compare in request.compare:
        yield compare.key
    for op in (*request.success, *request.failure):
        kind = op.WhichOneof("request")
        if kind == "request_txn":
            yield from txn_keys(op.request_txn)
        elif kind is not None:
            yield getattr(op, kind).key
