"""A few schedules of `python -m tests.verification whole_member`."""

import pytest

from tests.simulation.member.schedule import run_schedule
from tests.support.depth import scaled


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, scaled(8) + 1))
def test_schedule(seed):
    outcome = run_schedule(seed)
    assert not outcome.violation, f"seed {seed}: {outcome.violation}"
    assert outcome.counts["operations"]
