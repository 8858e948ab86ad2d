"""Every mutant still applies to the code. `make verify-bugs` checks that each one is detected."""

import subprocess
import sys
from annotationlib import Format
from inspect import isfunction, signature
from pathlib import Path

import pytest

from tests.simulation.mutants import search
from tests.simulation.mutants.catalogue import ALL, FAMILIES, FOUND_BY_TESTS
from tests.simulation.mutants.patches import mutated
from tests.simulation.raft.simulator import Outcome
from tests.verification.__main__ import CHECKS

REPOSITORY = Path(__file__).parents[3]


def test_every_mutant_can_be_applied():
    """A mutant must also accept the original's arguments, because a TypeError would count as a detected bug."""
    for mutant in ALL:
        for owner, name, replacement in mutant():
            if isfunction(replacement):
                parameters = signature(
                    getattr(owner, name), annotation_format=Format.STRING
                ).parameters.values()
                keywords = {each.name: each for each in parameters if each.kind is each.KEYWORD_ONLY}
                positional = [each for each in parameters if each.kind is each.POSITIONAL_OR_KEYWORD]
                signature(replacement, annotation_format=Format.STRING).bind(*positional, **keywords)
        with mutated(mutant):
            pass


def test_every_mutant_names_its_row():
    names = {mutant.__name__ for mutant in ALL}
    assert len(names) == len(ALL) == CHECKS["mutants"].usual
    assert set(FOUND_BY_TESTS) < names
    for mutant in ALL:
        row = (mutant.__doc__ or "").partition(":")[0]
        assert row == "-" or 1 <= int(row) <= 60, mutant.__name__
    assert all(FAMILIES.values())


@pytest.mark.deep
def test_every_test_that_is_named_for_a_mutant_detects_it():
    """The search calls pytest.main(), so it needs its own process."""
    numbers = [number for number, mutant in enumerate(ALL, 1) if mutant.__name__ in FOUND_BY_TESTS]
    script = f"""
from tests.simulation.mutants.search import find
for number in {numbers}:
    print(find(number).violation or "found")
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, cwd=REPOSITORY)
    assert done.stdout.splitlines() == ["found"] * len(FOUND_BY_TESTS), done.stdout + done.stderr


@pytest.mark.parametrize(
    ("with_mutant", "without_mutant", "reason"),
    [
        ("", "", "schedules pass"),
        ("lost write", "lost write", "seed 1 also fails without the mutant"),
        ("AttributeError(\"'Raft' object has no attribute 'vote'\")", "", "the patch no longer fits"),
    ],
)
def test_only_a_violation_that_the_seeded_bug_causes_counts(monkeypatch, with_mutant, without_mutant, reason):
    (owner, name, _), *_ = ALL[0]()
    original = getattr(owner, name)

    def run_schedule(seed):
        return Outcome(seed, without_mutant if getattr(owner, name) is original else with_mutant)

    monkeypatch.setattr(search.node_schedule, "run_schedule", run_schedule)
    monkeypatch.setattr(search, "SCHEDULES_MAX", 3)
    assert reason in search.find(1).violation
