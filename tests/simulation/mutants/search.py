"""Applies one seeded bug, and runs schedules or a test until the bug is detected."""

import io
import os
import re
from collections import Counter
from contextlib import redirect_stdout
from unittest.mock import patch

import pytest

from tests.simulation.member import schedule as member_schedule
from tests.simulation.mutants.catalogue import ALL, FOUND_BY_MEMBERS, FOUND_BY_TESTS
from tests.simulation.mutants.patches import mutated
from tests.simulation.raft import schedule as node_schedule
from tests.simulation.raft.simulator import Outcome

SCHEDULES_MAX = 1_000
MEMBER_SCHEDULES_MAX = 500
OUTDATED_PATCH = re.compile(r"\b(AttributeError|NameError|TypeError)\b(?!.*NoneType)")
"""Matches the errors of a patch that uses a renamed name or an old signature. They say nothing about the seeded bug."""


class NotDetected(Exception):
    """A seeded bug was not detected. The message says why."""


def find(number, on_line=None):
    """Searches for the seeded bug with this number, counted from 1. The outcome has a violation if the bug is not
    detected. It also has the number of schedules until detection; a test counts as one schedule."""
    mutant = ALL[number - 1]
    name = mutant.__name__
    try:
        schedules, symptom = _detect(mutant)
    except NotDetected as problem:
        return Outcome(number, f"{name} is not found: {problem}", Counter({name: 0}))
    if on_line is not None:
        on_line(f"{name}: {symptom}")
    return Outcome(number, "", Counter({name: schedules}))


def _detect(mutant):
    """Returns the number of schedules until detection, and the symptom. Raises NotDetected."""
    name = mutant.__name__
    if name in FOUND_BY_TESTS:
        schedules, symptom = 1, _run_test(mutant, FOUND_BY_TESTS[name])
    elif name in FOUND_BY_MEMBERS:
        schedules, symptom = _run_schedules(mutant, member_schedule.run_schedule, MEMBER_SCHEDULES_MAX)
    else:
        schedules, symptom = _run_schedules(mutant, node_schedule.run_schedule, SCHEDULES_MAX)
    if OUTDATED_PATCH.search(symptom):
        raise NotDetected(f"the patch no longer fits the code: {symptom}")
    return schedules, symptom


def _run_schedules(mutant, run_schedule, count):
    """Returns the first seed that has a violation, and that violation. Raises NotDetected if there is no such seed, or
    if the seed also fails without the mutant."""
    for seed in range(1, count + 1):
        with mutated(mutant):
            violation = run_schedule(seed).violation
        if violation:
            if unrelated := run_schedule(seed).violation:
                raise NotDetected(f"seed {seed} also fails without the mutant: {unrelated}")
            return seed, violation
    raise NotDetected(f"{count} schedules pass")


def _run_test(mutant, test):
    """Runs a test in this process, and returns pytest's summary line of its failure. Raises NotDetected if the test
    passes or cannot be run."""
    output = io.StringIO()
    with mutated(mutant), patch.dict(os.environ, DEPTH="0.2", COLUMNS="300"), redirect_stdout(output):
        status = pytest.main(["-p", "no:cacheprovider", "-W", "ignore", "--color=no", "-rf", test])
    if status == pytest.ExitCode.OK:
        raise NotDetected(f"{test} passes")
    for line in output.getvalue().splitlines():
        if line.startswith("FAILED "):
            return line
    raise NotDetected(f"pytest cannot run {test} ({status!r}):\n{output.getvalue()}")
