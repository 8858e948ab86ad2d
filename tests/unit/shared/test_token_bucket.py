"""kvstore/shared/token_bucket.py: the token bucket, with explicit times instead of a clock."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.shared.token_bucket import TokenBucket


def test_tokens_by_cost():
    bucket = TokenBucket(per_s=1, burst=10, now=0.0)
    assert [bucket.take(0.0, 7), bucket.take(0.0, 7), bucket.take(0.0, 3)] == [True, False, True]
    assert bucket.taken == 10
    assert [bucket.take(2.5, 2.5), bucket.take(2.5, 0), bucket.take(2.5, 0.5)] == [True, True, False]


@given(per_s=st.floats(0.1, 1000), burst=st.floats(1, 100), gaps=st.lists(st.floats(0, 3), max_size=30))
def test_bucket_allows_at_most_rate_and_burst_in_any_period(per_s, burst, gaps):
    """In any period, the bucket allows exactly one burst plus the rate times the length of the period."""
    now, taken = 0.0, 0
    bucket = TokenBucket(per_s=per_s, burst=burst, now=now)
    windows = []  # (start time, tokens taken before the start)
    for gap in gaps:
        now += gap
        windows.append((now, taken))
        expected_tokens = min(burst + per_s * (now - begin) - (taken - before) for begin, before in windows)
        assert bucket.refill(now) == pytest.approx(expected_tokens, abs=1e-6)
        while bucket.take(now):
            taken += 1


def test_rate_can_be_changed():
    bucket = TokenBucket(per_s=10, burst=10, now=0.0)
    assert bucket.take(0.0, 10)
    bucket.set_rate(per_s=2, burst=3, now=0.5)
    assert bucket.refill(0.5) == 3, "the five tokens earned at the old rate are capped at the new burst"
    assert bucket.take(0.5, 3)
    assert (bucket.refill(1.0), bucket.wait_s(2)) == (1, 0.5)
