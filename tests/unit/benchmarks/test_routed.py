"""The pure parts of the benchmark from ready to routed: rows, hops, tables and the plan."""

import os
import re
import shlex
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.cases import ready_to_routed
from benchmarks.cases.routed import hops, tables
from benchmarks.cases.routed.rows import Spread, counted, timed

ROOT = Path(__file__).parent.parent.parent.parent
MS = 1_000_000
MARKS = hops.Timestamps(
    signal=10 * MS, heard=11 * MS, acknowledged=15 * MS, event=14 * MS, configured=16 * MS, answered=17 * MS
)
HUNDRED = [float(n) for n in range(1, 101)]


def test_percentiles_of_a_spread():
    spread = Spread.of(list(reversed(HUNDRED)))
    assert (spread.count, spread.quantiles[0], spread.p50, spread.p99, spread.worst) == (100, 1, 50, 99, 100)
    assert Spread.of([2.0]).p99 == 2.0
    with pytest.raises(ValueError, match="no values"):
        Spread.of([])


def test_targets_apply_to_our_p99_and_the_ratio_of_medians():
    samples = {"kvstore": [1.0, 1.0, 4.0], "etcd": [2.0, 2.0, 2.0]}
    for limit, ratio_limit, reached in (
        *((4.0, None, True), (3.9, None, False), (None, 0.5, True), (None, 0.49, False)),
        *((4.0, 0.49, False), (None, None, None)),
    ):
        assert timed("g", "h", samples, limit=limit, ratio_limit=ratio_limit).reached is reached
    assert timed("g", "h", {"etcd": [1.0]}, limit=4.0).reached is None
    assert timed("g", "h", {"kvstore": [1.0], "etcd": []}, ratio_limit=0.5).reached is None


def test_targets_of_counts():
    assert counted("g", "failed", {"kvstore": 0, "etcd": 7}, limit=0).reached is True
    failed = counted("g", "failed", {"kvstore": 1, "etcd": 7}, limit=0)
    assert (failed.reached, failed.ratio, failed.text("etcd")) == (False, None, "7")
    memory = counted("g", "memory", {"kvstore": 50.4, "etcd": 100.8}, "MiB")
    assert (memory.ratio, memory.text("kvstore")) == (0.5, "50 MiB")


def test_hops_add_up_and_are_never_negative():
    expected = {"heard": 1.0, "acknowledged": 5.0, "event": 4.0, "configured": 6.0, "answered": 7.0}
    assert MARKS.since_signal_ms() == expected
    late = replace(MARKS, configured=18 * MS)
    assert late.since_signal_ms()["configured"] == 7.0, "never later than answered"
    assert hops.hop_durations(MARKS.since_signal_ms()) == {
        "heard": 1.0,
        "event": 3.0,
        "configured": 2.0,
        "answered": 1.0,
    }
    crossed = hops.hop_durations({"heard": 2.0, "event": 1.5, "configured": 3.0, "answered": 3.0})
    assert crossed == {"heard": 2.0, "event": 0.0, "configured": 1.0, "answered": 0.0}


def test_time_of_the_first_matching_line():
    lines = [
        "listening on 127.0.0.1:1",
        "1970-01-01T00:00:01.000000Z 0 ready: -one (revision 2)",
        "1970-01-01T00:00:02.000250Z 1 ready: +one (revision 3)",
        "1970-01-01T00:00:03.000000Z 1 ready: +one (revision 5)",
    ]
    assert hops.line_time(lines, r"ready: \+one", offset_ns=MS) == 1_999_250_000
    with pytest.raises(hops.MissingLine, match="two"):
        hops.line_time(lines, r"ready: \+two", offset_ns=0)


def test_page_shows_rows_with_targets_first():
    rows = [
        timed("ready → routed", "part", {"kvstore": [1.0]}, driver="haproxy", is_detail=True),
        timed("ready → routed", "all", {"kvstore": [4.0], "etcd": [8.0]}, driver="haproxy", limit=5.0),
        counted("outage", "failed requests", {"kvstore": 3}, driver="envoy", limit=0, note="of 10 requests"),
    ]
    page = tables.markdown(rows, [Path("x/some.svg")], "today", "2 cores", 1000)
    wanted, _, parts = page.partition("Individual steps")
    assert (
        "| ready → routed: all | haproxy | 4.00 / 4.00 ms | 8.00 / 8.00 ms | 0.50 x | p99 ≤ 5 ms ✓ |"
        in wanted
    )
    assert "| outage: failed requests (of 10 requests) | envoy | 3 | – |  | ≤ 0 ✗ |" in wanted
    assert "](some.svg)" in wanted
    assert "| ready → routed: part | haproxy |" in parts
    assert "Measured today on 2 cores; 1,000 rounds" in wanted


def test_documented_commands_are_valid():
    page = (ROOT / "docs/explanation/ready-to-routed.md").read_text()
    found = re.findall(r"^(make ready-to-routed.*?|python -m benchmarks.*?)(?:  +\S.*)?$", page, re.MULTILINE)
    assert len(found) >= 5
    for command in found:
        words = shlex.split(command)
        if words[0] == "make":
            # Within `make test` it would be a sub-make, and talk of directories.
            built = ("-o", ".venv/.installed", "-o", "build/compiled/.built")
            dry = [*words, "-n", "--no-print-directory", *built]
            alone = {name: value for name, value in os.environ.items() if not name.startswith("MAKE")}
            done = subprocess.run(dry, cwd=ROOT, env=alone, capture_output=True, text=True, check=True)
            words = shlex.split(done.stdout.replace("\\\n", " "))
        assert words[1:3] == ["-m", "benchmarks.cases.ready_to_routed"]
        ready_to_routed.parsed(words[3:])
