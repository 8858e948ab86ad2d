"""A campaign passes only if it has checked a cluster, and every run has finished without a violation."""

from collections import Counter
from types import SimpleNamespace

import pytest

from tests.system.chaos.__main__ import EFFECTIVE_FAULTS_MIN, Totals
from tests.system.chaos.findings import OPERATIONS_MIN, Findings

CLEAN = Findings(Counter(operations=OPERATIONS_MIN), EFFECTIVE_FAULTS_MIN)
IDLE = Findings()


@pytest.mark.parametrize(
    ("results", "failure"),
    [
        ([CLEAN, IDLE], None),
        ([IDLE], "no run had enough operations and faults to count"),
        ([CLEAN, Findings(failed="Traceback")], "the runs with these seeds were aborted: 1"),
        ([CLEAN, Findings(violations=["a write was lost"], kinds=["lost"])], "the campaign found violations"),
    ],
)
def test_the_result_of_a_campaign(tmp_path_factory, results, failure):
    totals = Totals(SimpleNamespace(runs=0, verbose=False, keep_going=False))
    for seed, result in enumerate(results):
        totals.add(SimpleNamespace(seed=seed, folder=tmp_path_factory.mktemp("run")), result)
    assert totals.failure() == failure
