"""How long puts stay slow after a fault, computed from artificial samples."""

import pytest

from benchmarks.reports.recovery import CALM_WINDOWS, WINDOW_S, Sample, recovered

KILLED = 100.0


def samples(slow_until, *, failed_until=0.0):
    """A put every 10 ms, from 2 s before the fault on. Puts take 1 ms; after the fault they fail until failed_until,
    take 10 ms until slow_until, and then 1.5 ms."""
    made = []
    for n in range(-2 * 100, 6 * 100):
        due = n / 100
        took = 0.001 if due < 0 else None if due < failed_until else 0.01 if due < slow_until else 0.0015
        made.append(Sample(KILLED + due, took))
    return made


@pytest.mark.parametrize(
    ("slow_until", "failed_until", "expected"), [(0, 0, 0), (1.0, 0.0, 1.0), (0.0, 1.0, 1.0), (1.0, 0.5, 1.0)]
)
def test_slow_and_failed_puts_count(slow_until, failed_until, expected):
    assert recovered(samples(slow_until, failed_until=failed_until), KILLED, KILLED + 6) == expected


def test_slow_puts_after_a_recovery_restart_the_measurement():
    made = [Sample(s.due, 0.01) if 2 <= s.due - KILLED < 2.1 else s for s in samples(1.0)]
    assert recovered(made, KILLED, KILLED + 6) == 2.25


def test_recovery_needs_several_windows_without_slow_puts():
    enough = 1.0 + CALM_WINDOWS * WINDOW_S
    assert recovered(samples(1.0), KILLED, KILLED + enough - 0.01) is None
    assert recovered(samples(1.0), KILLED, KILLED + enough) == 1.0


def test_recovery_needs_samples_from_before_the_fault():
    with pytest.raises(ValueError, match="no values"):
        recovered([Sample(KILLED + 1, 0.1)], KILLED, KILLED + 6)
