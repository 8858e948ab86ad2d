"""A campaign passes only if it has checked a cluster, and every run has finished without a violation."""

import asyncio
from collections import Counter
from types import SimpleNamespace

import pytest

from kvstore.client.errors import ClientError
from kvstore.guarantees.history import Violation
from tests.system.chaos import faults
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


def test_an_aborted_run_keeps_its_timeline_and_logs(tmp_path):
    (tmp_path / "m1.log").write_text("log")
    totals = Totals(SimpleNamespace(runs=0, verbose=False, keep_going=False))
    totals.add(
        SimpleNamespace(seed=1, folder=tmp_path), Findings(timeline=["m1 is killed"], failed="Traceback")
    )
    assert (tmp_path / "m1.log").exists()
    assert (tmp_path / "timeline.txt").read_text() == "seed 1\nm1 is killed\nthe run was aborted:\nTraceback"


@pytest.mark.parametrize(
    ("is_reserved", "text"),
    [(False, "m3 exited unexpectedly"), (True, "remove still fails.*unhealthy cluster")],
)
def test_a_change_that_cannot_succeed_is_a_violation(monkeypatch, is_reserved, text):
    async def remove():
        raise ClientError("etcdserver: unhealthy cluster")

    monkeypatch.setattr(faults, "CHANGE_LIMIT_S", 0.0)
    machine = SimpleNamespace(name="m3", reserved=is_reserved, exit_status=1)
    context = SimpleNamespace(deployment=SimpleNamespace(machines=[machine]), timeline=faults.Timeline())
    with pytest.raises(Violation, match=text):
        asyncio.run(faults.make_change(context, remove))
