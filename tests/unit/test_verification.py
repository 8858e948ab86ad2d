"""The command that runs the deep checks adds their counts to the pages."""

import shutil
import sys

from tests.verification import __main__ as program
from tests.verification import report


def test_counts_are_recorded(tmp_path, monkeypatch):
    for name in ("RECORD", "PAGE", "SEEDED"):
        copy = tmp_path / getattr(report, name).name
        shutil.copy(getattr(report, name), copy)
        monkeypatch.setattr(report, name, copy)
    before = report.next_seed("simulation")
    monkeypatch.setattr(sys, "argv", ["verification", "simulation", "--seeds=2", "--jobs=1", "--record"])
    assert program.main() == 0
    assert report.next_seed("simulation") == before + 2
    current_runs = [run for run in report.recorded() if run["version"] == report.VERSION]
    counted = sum(run["count"] for run in current_runs if run["check"] == "simulation")
    assert f"| {report.VERSION} | {counted:,} schedules" in report.PAGE.read_text()
