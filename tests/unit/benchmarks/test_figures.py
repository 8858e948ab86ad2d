"""Figures of the benchmarks: medians, ratios to etcd, limits, tables and regressions."""

import json
from dataclasses import replace

import pytest
from hpack import Decoder

from benchmarks.cases.smoke import regressions
from benchmarks.harness.raw_client import _text
from benchmarks.reports import report
from benchmarks.reports.figures import Figure, percentile

FASTER = Figure(
    "put", "rate", "/s", {"kvstore": [30.0, 20.0, 40.0], "etcd": [10.0, 10.0, 20.0]}, 1.0, 2.5, 4.0
)
SOONER = Figure("put", "latency", "ms", {"kvstore": [1.0, 3.0], "etcd": [4.0, 4.0]}, at_least=0.6)
ALONE = Figure("put", "ours alone", "s", {"kvstore": [1.0]})


def test_ratio_of_medians_and_spread_of_the_rounds():
    assert FASTER.ratio == pytest.approx(3.0)
    assert FASTER.spread == pytest.approx((2.0, 3.0))
    assert FASTER.advantage == pytest.approx(3.0)
    assert FASTER.reached is True
    assert SOONER.ratio == pytest.approx(0.5)
    assert SOONER.advantage == pytest.approx(2.0)
    assert SOONER.reached is True
    assert [ALONE.ratio, ALONE.spread, ALONE.advantage, ALONE.reached] == [None] * 4


def test_missed_targets_are_marked():
    slower = Figure("put", "rate", "/s", FASTER.values, at_least=3.5)
    later = Figure("put", "latency", "ms", SOONER.values, at_least=0.4)
    assert slower.reached is later.reached is False
    page = report.markdown([slower, later], [], "today", 3)
    assert page.count("✗") == 2
    assert "✓" not in page


def test_the_summary_shows_both_medians_next_to_their_ratio():
    figure = Figure(report.GROUPS[0], "rate", "/s", {"kvstore": [3000], "etcd": [1200]}, when="today")
    assert "| rate | 3,000/s | 1,200/s | 2.50 x |" in report.summary([figure], "2 cores")


def test_publishing_a_part_keeps_the_rest(tmp_path, monkeypatch):
    page = tmp_path / "page.md"
    page.write_text(f"before\n{report.BEGIN}\n{report.END}\nafter\n")
    monkeypatch.setattr(report, "PAGES", {report.build(): page})
    monkeypatch.setattr(report, "SUMMARIES", {report.build(): tmp_path / "summary.json"})
    first, second = (replace(FASTER, group=group) for group in report.GROUPS[:2])
    report.publish([second], "2026-01-02", 3)
    report.publish([first], "2026-01-03", 3)
    lines = page.read_text().splitlines()
    assert [line.split("**")[1] for line in lines if "**" in line] == [first.group, second.group]
    assert "2026-01-02 to 2026-01-03" in page.read_text() and lines[-1] == "after"


def test_publishing_one_row_keeps_the_other_rows_of_its_group_with_their_dates(tmp_path, monkeypatch):
    page, record = tmp_path / "page.md", tmp_path / "summary.json"
    page.write_text(f"{report.BEGIN}{report.END}")
    monkeypatch.setattr(report, "PAGES", {report.build(): page})
    monkeypatch.setattr(report, "SUMMARIES", {report.build(): record})
    first, second = (replace(figure, group=report.GROUPS[0]) for figure in (FASTER, SOONER))
    report.publish([first, second], "2026-01-02", 3)
    report.publish([replace(first, values={"kvstore": [3000], "Caddy": [1200]})], "2026-01-03", 3)
    assert page.read_text().splitlines()[4:6] == [
        "| rate | 3,000/s | Caddy: 1,200/s | 2.50 x |",
        "| latency | 2.00 ms | 4.00 ms | 0.50 x |",
    ]
    assert [row["when"] for row in json.loads(record.read_text())["figures"]] == ["2026-01-03", "2026-01-02"]


@pytest.mark.parametrize(("share", "expected"), [(0.0, 1), (0.5, 50), (0.501, 51), (0.99, 99), (1.0, 100)])
def test_a_percentile(share, expected):
    assert percentile([float(n) for n in range(100, 0, -1)], share) == expected


def test_regressions_of_more_than_20_percent_are_reported():
    recorded = {"a": 2.0, "b": 1.0, "c": 1.0}
    assert regressions({"a": 1.61, "b": 0.9, "c": 1.5}, recorded) == []
    assert len(regressions({"a": 1.59, "b": 0.9}, recorded)) == 2


@pytest.mark.parametrize("size", [0, 1, 126, 127, 128, 254, 255, 400, 20_000])
def test_the_raw_clients_header_text(size):
    ((name, value),) = Decoder().decode(b"\x00" + _text("name") + _text("v" * size), raw=True)
    assert (name, value) == (b"name", b"v" * size)
