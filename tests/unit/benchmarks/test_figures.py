"""Figures of the benchmarks: medians, ratios to etcd, limits and tables."""

import json
import re
import sys
from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree

import pytest
from hpack import Decoder

from benchmarks.harness.raw_client import _text
from benchmarks.reports import publication
from benchmarks.reports.figures import Figure, percentile

ROOT = Path(__file__).parents[3]
THROUGHPUT = Figure("put", "rate", "/s", {"kvstore": [30.0, 20.0, 40.0], "etcd": [10.0, 10.0, 20.0]}, 2.5)
LATENCY = Figure("put", "latency", "ms", {"kvstore": [1.0, 3.0], "etcd": [4.0, 4.0]}, at_least=0.6)
WITHOUT_ETCD = Figure("put", "ours alone", "s", {"kvstore": [1.0]})


def test_ratio_of_medians_and_spread_of_the_rounds():
    assert THROUGHPUT.ratio == pytest.approx(3.0)
    assert THROUGHPUT.spread == pytest.approx((2.0, 3.0))
    assert THROUGHPUT.reached is True
    assert LATENCY.ratio == pytest.approx(0.5)
    assert LATENCY.reached is True
    assert [WITHOUT_ETCD.ratio, WITHOUT_ETCD.spread, WITHOUT_ETCD.reached] == [None] * 3


def test_a_ratio_is_omitted_near_zero_and_is_inconclusive_around_one():
    def text(ours, theirs):
        return Figure("group", "name", "%", {"kvstore": ours, "etcd": theirs}).ratio_text()

    assert text([1.9, 2.0], [0.001, 0.002]) == ""
    assert text([9, 13], [10, 10]) == "1.10 x (0.90–1.30, inconclusive)"
    assert text([8, 9.97], [10, 10]) == "0.90 x (0.80–1.00, inconclusive)"
    assert text([11, 13], [10, 10]) == "1.20 x (1.10–1.30)"


def test_a_missed_target_is_recognized_in_both_directions():
    assert replace(THROUGHPUT, at_least=3.5).reached is replace(LATENCY, at_least=0.4).reached is False


def test_an_absolute_target_does_not_depend_on_the_peer():
    figure = Figure("watch", "CPU time", "ms", {"kvstore": [10.0, 20.0, 90.0], "etcd": [0.0] * 3}, limit=25)
    assert (figure.reached, figure.target_text()) == (True, "≤ 25 ms")
    assert replace(figure, limit=15).reached is False
    assert replace(THROUGHPUT, at_least=None, limit=35).reached is False
    assert Figure(**figure.to_json()) == figure
    assert "CPU time" not in publication.table([figure], {})


def test_the_table_shows_both_builds_and_keeps_a_group_together():
    other = Figure("proxy", "rate", "/s", {"Caddy": [1200], "kvstore": [3000]})
    uncompiled = replace(THROUGHPUT, values={"kvstore": [10, 20], "etcd": [10, 10]})
    assert publication.table([THROUGHPUT, other, LATENCY], {("put", "rate"): uncompiled}).splitlines()[
        2:
    ] == [
        "| **put** | | | | |",
        "| rate | 30.00/s | 10.00/s | 3.0 times faster (2.0–3.0) | 1.5 times faster (inconclusive) |",
        "| latency | 2.00 ms | 4.00 ms | 2.0 times faster (1.3–4.0) |  |",
        "| **proxy** | | | | |",
        "| rate | 3,000/s | Caddy: 1,200/s | 2.5 times faster |  |",
    ]


@pytest.mark.parametrize(
    ("name", "unit", "ours", "expected"),
    [
        ("puts", "/s", [20, 30], "2.5 times faster (2.0–3.0)"),
        ("puts", "/s", [4, 6], "2.0 times slower (1.7–2.5)"),
        ("latency", "ms", [4, 6], "2.0 times faster (1.7–2.5)"),
        ("startup", "s", [8, 22], "1.5 times slower (0.8–2.2, inconclusive)"),
        ("startup", "s", [4, 12], "1.2 times faster (0.8–2.5, inconclusive)"),
        ("watches: CPU time", "ms", [0.4, 0.6], "20 times less (17–25)"),
        ("memory", "MiB", [30, 30], "3.0 times more"),
        ("memory", "MiB", [0, 0], "less"),
        ("puts", "/s", [10.9, 10.9], "equal"),
        ("puts", "/s", [9.1, 9.1], "equal"),
        ("puts", "/s", [8.9, 8.9], "1.1 times slower"),
    ],
)
def test_a_comparison_names_its_direction(name, unit, ours, expected):
    assert Figure("group", name, unit, {"kvstore": ours, "etcd": [10, 10]}).comparison() == expected


def test_a_comparison_with_a_value_near_zero_has_no_factor():
    assert Figure("group", "idle CPU", "%", {"kvstore": [2], "Traefik": [0.001]}).comparison() == "more"


def test_the_python_client_has_one_result():
    figure = replace(THROUGHPUT, name="Python client, gets")
    assert publication.row("gets", figure, figure).endswith("| 3.0 times faster (2.0–3.0) |  |")


def test_the_summary_has_ten_rows():
    record = json.loads((ROOT / publication.RECORD).read_text())
    method, table = publication.summary(record).split("\n\n")
    assert method == record["method"]
    assert len(table.splitlines()[2:]) == 10


def test_the_full_page_has_every_row():
    record = json.loads((ROOT / publication.RECORD).read_text())
    *_, method, table = publication.full_page(record).split("\n\n")
    assert method == record["method"]
    rows = [line for line in table.splitlines()[2:] if not line.startswith("| **")]
    assert len(rows) == sum(Figure(**fields).ratio is not None for fields in record["compiled"])
    assert all(re.search("faster|slower|less|more|equal", row.split("|")[4]) for row in rows)


@pytest.mark.parametrize(("flag", "has_caveat"), [("--listen-client-http-urls", False), ("", True)])
def test_the_method_says_if_etcd_had_to_share_its_tls_port(tmp_path, flag, has_caveat):
    etcd = tmp_path / "etcd"
    etcd.write_text(f"#!/bin/sh\necho etcd Version: 3.5.0 {flag}\n")
    etcd.chmod(0o755)
    method = publication.describe_method(str(etcd))
    assert "and etcd 3.5.0," in method
    assert ("the TLS rows overstate" in method) == has_caveat


def test_the_bars_of_the_chart_are_proportional():
    bars = ElementTree.fromstring(publication.chart([LATENCY])).findall("{*}rect")[1:]
    assert [bar.get("width") for bar in bars] == ["190", "380"]


def test_nothing_is_published_if_a_case_fails(tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "executable", "false")
    assert publication.publish({"tls": ["compiled"]}, "etcd", 3, resume=False) == 1
    assert "because of tls (compiled); continue with --resume" in capfd.readouterr().err
    assert not Path("docs").exists()


def test_the_pages_show_the_recorded_run():
    record = json.loads((ROOT / publication.RECORD).read_text())
    compiled, uncompiled = (
        [Figure(**figure) for figure in record[build]] for build in ("compiled", "uncompiled")
    )
    assert publication.summary(record) in (ROOT / publication.PAGE).read_text()
    assert publication.full_page(record) == (ROOT / publication.FULL_PAGE).read_text()
    for figure in compiled + uncompiled:
        if figure.peer not in figure.values:  # the pages omit a row that has no peer
            continue
        # A figure with an absolute target has no ratio if the peer's value is 0.
        assert figure.spread or (figure.limit is not None and len(figure.values["kvstore"]) > 1), figure.name


@pytest.mark.parametrize(("fraction", "expected"), [(0.0, 1), (0.5, 50), (0.501, 51), (0.99, 99), (1.0, 100)])
def test_a_percentile(fraction, expected):
    assert percentile([float(n) for n in range(100, 0, -1)], fraction) == expected


@pytest.mark.parametrize("size", [0, 1, 126, 127, 128, 254, 255, 400, 20_000])
def test_the_raw_clients_header_text(size):
    ((name, value),) = Decoder().decode(b"\x00" + _text("name") + _text("v" * size), raw=True)
    assert (name, value) == (b"name", b"v" * size)
