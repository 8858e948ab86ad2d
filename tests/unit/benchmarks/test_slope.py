"""The growth rate of memory and its confidence interval, computed from artificial samples."""

import random

import pytest

from benchmarks.reports.slope import quantile, slope

HOURS = [n / 1000 for n in range(100)]  # their mean is 0.0495


@pytest.mark.parametrize("percent", [0, 5])
def test_slope_of_a_straight_line_is_exact(percent):
    estimate = slope(HOURS, [100 + percent * (hour - 0.0495) for hour in HOURS])
    assert estimate.percent_per_h == pytest.approx(percent)
    assert estimate.half_width == pytest.approx(0, abs=1e-6)


def test_confidence_interval_covers_the_slope_of_noisy_samples():
    rng, covered = random.Random(1), 0
    for _ in range(400):
        estimate = slope(HOURS, [100 + 20 * hour + rng.gauss(0, 1) for hour in HOURS])
        covered += abs(estimate.percent_per_h * 0.01 * (100 + 20 * 0.0495) - 20) <= estimate.half_width
    assert 0.92 <= covered / 400 <= 0.985


def test_correlated_samples_do_not_narrow_the_interval():
    rng = random.Random(2)
    single = [100 + rng.gauss(0, 1) for _ in range(25)]
    repeated = [value for value in single for _ in range(4)]
    few = slope(HOURS[::4], single)
    many = slope(HOURS, repeated)
    assert many.half_width > 0.7 * few.half_width


def test_too_few_samples_are_refused():
    with pytest.raises(ValueError, match="too few"):
        slope([0.0, 1.0], [1.0, 2.0])


@pytest.mark.parametrize(("freedom", "expected"), [(3, 3.182), (10, 2.228), (30, 2.042), (1000, 1.962)])
def test_students_quantile(freedom, expected):
    assert quantile(freedom) == pytest.approx(expected, rel=0.04)
