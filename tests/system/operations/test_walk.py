"""Runs the walks: a short one in CI, and all seeds in `make verify-operations`."""

import pytest

from tests.system.operations.__main__ import run_seed
from tests.system.operations.steps import SEEDS, STEPS
from tools.launcher.hosts import require_namespaces

SHORT_SEED, SHORT_STEPS = 77, 3


def check_walk(seed, steps, tmp_path):
    require_namespaces()
    outcome = run_seed(seed, steps, tmp_path / "walk")
    if not outcome.has_passed:
        pytest.fail(outcome.report, pytrace=False)


@pytest.mark.deep
def test_a_short_walk_passes(tmp_path):
    check_walk(SHORT_SEED, SHORT_STEPS, tmp_path)


@pytest.mark.deep
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("seed", SEEDS)
def test_a_walk_passes(seed, tmp_path):
    check_walk(seed, STEPS, tmp_path)
