"""Simulating three months of a cluster takes seconds, and includes several periods of faults."""

import pytest

from tests.simulation.raft.long_life import LIFE_DAYS, run_schedule

pytestmark = pytest.mark.deep


def test_a_long_life():
    outcome = run_schedule(1, events=100)
    assert not outcome.violation
    assert outcome.counts["simulated_s"] > LIFE_DAYS * 86_000
    assert outcome.counts["incidents"] > 5
    assert outcome.counts["events"] < 100_000, "the clock jumps over quiet hours"
