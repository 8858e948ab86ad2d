"""Delays double up to their limit, and jitter only shortens them."""

from random import Random

from kvstore.shared.backoff import Backoff, delay_s


def test_delays_double_up_to_the_limit():
    assert [delay_s(0.5, 3.0, failures) for failures in (0, 1, 2, 3, 10_000)] == [0.5, 1.0, 2.0, 3.0, 3.0]


def test_jitter_shortens_each_delay_and_reset_starts_over():
    backoff = Backoff(1.0, 4.0, Random(1).uniform)
    ratios = [backoff.next_s() / exact for exact in (1, 2, 4, 4)]
    backoff.reset()
    ratios.append(backoff.next_s())
    assert len(set(ratios)) == 5 and all(0.7 <= ratio <= 1 for ratio in ratios)
