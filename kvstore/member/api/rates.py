"""Enforces quotas on requests per second, with a token bucket for each prefix on each member. This module does no I/O,
and its clock is passed in.

Each member allows an equal fraction of the quota without coordination, so the cluster as a whole never exceeds the
quota. A client that uses only one member gets only that member's fraction.

Range, RangeStream, Put, DeleteRange, Txn and announcements count once against each quota whose prefix matches one of
their keys or range starts, including the compares of a transaction. Requests that fail for other reasons count as well.
Watches, leases, locks and elections do not count.
"""

from collections.abc import Callable, Iterable, Iterator

from kvstore import errors
from kvstore.member.state.mvcc.quotas import Quota, Quotas, shown
from kvstore.pb.etcdserverpb_pb2 import TxnRequest
from kvstore.shared.token_bucket import TokenBucket


class RateLimits:
    """Enforces this member's fraction of each prefix's request rate quota."""

    def __init__(self, quotas: Quotas, member_count: Callable[[], int], now: Callable[[], float]) -> None:
        self._now = now
        self._quotas = quotas
        self._member_count = member_count
        self._buckets: dict[bytes, TokenBucket] = {}

    def admit(self, keys: Iterable[bytes]) -> None:
        """Counts one request for these keys. Raises PrefixQuotaExceeded, in which case nothing is counted."""
        if not self._quotas.rate_limit_count:  # no quota has a rate limit
            return
        now = self._now()
        quotas = {quota.prefix: quota for key in keys for quota in self._rate_quotas(key)}
        if not quotas:
            return
        member_count = max(1, self._member_count())
        buckets = []
        for prefix in sorted(quotas):
            quota = quotas[prefix]
            member_qps = quota.qps_max / member_count
            bucket = self._bucket(prefix, member_qps, now)
            if bucket.refill(now) < 1:
                quota.refused["qps"] += 1
                raise errors.PrefixQuotaExceeded(_reason(quota, member_qps, bucket.wait_s()))
            buckets.append(bucket)
        for bucket in buckets:  # after all checks, so that a rejected request consumes no tokens
            bucket.take(now)

    def _rate_quotas(self, key: bytes) -> Iterator[Quota]:
        """Yields the quotas that limit the request rate for `key`, from the longest prefix to the shortest."""
        quota = self._quotas.innermost(key)
        while quota is not None:
            if quota.qps_max:
                yield quota
            quota = quota.outer

    def _bucket(self, prefix: bytes, per_s: float, now: float) -> TokenBucket:
        """Returns the prefix's token bucket. Its capacity is one second's worth of requests, but at least one
        request."""
        burst = max(per_s, 1.0)
        bucket = self._buckets.get(prefix)
        if bucket is not None:
            bucket.set_rate(per_s=per_s, burst=burst, now=now)
            return bucket
        # Each quota with a rate limit has at most one bucket, so any further buckets belong to removed quotas.
        if len(self._buckets) >= self._quotas.rate_limit_count:
            self._buckets = {
                known_prefix: known_bucket
                for known_prefix, known_bucket in self._buckets.items()
                if self._quotas.get(known_prefix)
            }
        bucket = self._buckets[prefix] = TokenBucket(per_s=per_s, burst=burst, now=now)
        return bucket


def _reason(quota: Quota, member_qps: float, wait_s: float) -> str:
    text = f"quota on {shown(quota.prefix)} exceeded: {quota.qps_max} requests per second allowed"
    if member_qps < quota.qps_max:
        text += f", {member_qps:.4g} of them at this member"
    return f"{text}, all in use; the next in {max(1, round(wait_s * 1000))} ms"


def txn_keys(request: TxnRequest) -> Iterator[bytes]:
    """Yields the keys of all compares and operations, in both branches and in nested transactions."""
    for compare in request.compare:
        yield compare.key
    for op in (*request.success, *request.failure):
        kind = op.WhichOneof("request")
        if kind == "request_txn":
            yield from txn_keys(op.request_txn)
        elif kind is not None:
            yield getattr(op, kind).key
