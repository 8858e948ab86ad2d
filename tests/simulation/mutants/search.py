"""Runs schedules, or a test, until a seeded bug is found."""

import os
from collections import Counter

import pytest

from tests.simulation.member import schedule as member_schedule
from tests.simulation.mutants.catalogue import ALL, FOUND_BY_MEMBERS, FOUND_BY_TESTS
from tests.simulation.mutants.patches import mutated
from tests.simulation.raft import schedule as node_schedule
from tests.simulation.raft.simulator import Outcome

SCHEDULES_MAX = 1_000
MEMBER_SCHEDULES_MAX = 500


def find(number, on_line=None):
    """Puts the seeded bug of this number into the code. It is a violation that nothing reports it. The outcome counts
    the schedules that it took; a test counts as one."""
    mutant = ALL[number - 1]
    name = mutant.__name__
    by_members = name in FOUND_BY_MEMBERS
    run = member_schedule.run_schedule if by_members else node_schedule.run_schedule
    with mutated(mutant):
        if name in FOUND_BY_TESTS:
            found = "the test fails" if _fails(FOUND_BY_TESTS[name]) else ""
            seed = 1
        else:
            for seed in range(1, (MEMBER_SCHEDULES_MAX if by_members else SCHEDULES_MAX) + 1):
                if found := run(seed).violation:
                    break
    if on_line is not None:
        on_line(f"{name}: {found or 'not found'}")
    return Outcome(number, "" if found else f"{name} is not found", Counter({name: seed if found else 0}))


def _fails(test):
    os.environ["DEPTH"] = "0.2"
    plain = ["-p", "no:terminal", "-p", "no:cacheprovider", "-W", "ignore"]
    return pytest.main([*plain, test]) == pytest.ExitCode.TESTS_FAILED
