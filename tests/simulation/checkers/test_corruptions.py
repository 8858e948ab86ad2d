"""The checkers report every corrupted history, and accept the valid ones that the corruptions start from."""

from dataclasses import replace
from functools import cache
from random import Random

import pytest

from kvstore.guarantees import all_checkers
from kvstore.guarantees.history import Violation
from tests.simulation.checkers.corruptions import ALL
from tests.simulation.checkers.corruptions.common import NothingToCorrupt, corrupted
from tests.simulation.member.options import Options
from tests.simulation.member.schedule import run_schedule

pytestmark = pytest.mark.deep

HISTORIES_PER_CORRUPTION = 25
TRIES = 40 * HISTORIES_PER_CORRUPTION
DISABLED_FAULTS = [f"{each}_rate" for each in "cut one_way torn_write blackout stop pause disk_error".split()]
SEEDS = range(1, 13)  # only a few schedules have a watch that is cancelled by a compaction


@cache
def histories():
    """Returns the histories of short schedules with all workloads and few faults."""
    recorded = []
    for seed in SEEDS:
        options = replace(
            Options.draw(Random(seed)),
            members=3,
            duration_s=2.5,
            delay_s=0.005,
            loss=0.02,
            duplication=0.05,
            crash_rate=0.3,
            bulk_items=3,
            fragment_bytes=100,
            sessions=5,
            think_s=0.05,
            workloads=("kubernetes", "lease", "watch", "lease", "mixed"),
            compaction_s=0.3,
            trim_commands=10_000,
            **dict.fromkeys(DISABLED_FAULTS, 0.0),
        )
        outcome = run_schedule(seed, options=options, histories=recorded)
        assert not outcome.violation, f"seed {seed}: {outcome.violation}"
    return tuple(recorded)


def test_uncorrupted_histories_are_valid():
    checked = [all_checkers.check(history) for history in histories()]
    minimums = {"operations": 200, "watch_events": 150, "leases": 10}
    assert all(sum(each[name] for each in checked) >= count for name, count in minimums.items()), checked


@pytest.mark.parametrize("corruption", ALL, ids=lambda each: str(each.__name__))
def test_each_corruption_is_reported(corruption):
    random, corrupted_count = Random(corruption.__name__), 0
    for _ in range(TRIES):
        try:
            history = corrupted(corruption, random, random.choice(histories()))
        except NothingToCorrupt:
            continue
        corrupted_count += 1
        with pytest.raises(Violation):
            all_checkers.check(history)
        if corrupted_count == HISTORIES_PER_CORRUPTION:
            return
    raise AssertionError(f"only {corrupted_count} histories for {corruption.__name__}")
