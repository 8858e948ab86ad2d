"""Runs every published case on both builds, and writes the results to the manual.

The pages are written only if every case has succeeded. A resumed run reuses the finished cases without checking their
age, so resume only with the same build and host.

`python -m benchmarks.reports.publication` writes the pages again from the recorded results, and measures nothing.
"""

import datetime
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from html import escape
from pathlib import Path
from typing import Any

from benchmarks.harness.place import HTTP_URLS_FLAG, has_http_urls_flag
from benchmarks.reports.figures import KVSTORE, Figure
from benchmarks.reports.report import COMPILED, SERVERS, UNCOMPILED, machine
from benchmarks.reports.sections import EMULATED, HEADLINE, MEMORY, ONE_HOST, ROUTED
from kvstore.version import VERSION

PAGE = Path("docs/explanation/performance.md")
FULL_PAGE = Path("docs/generated/benchmarks.md")
RECORD = Path("docs/measurements/figures.json")
CHART = Path("docs/measurements/ready-to-routed.svg")
PARTS = Path("build/benchmark-run")
BEGIN, END = "<!-- figures: begin -->", "<!-- figures: end -->"
CHARTED = "ready to first response: "
HEADER = (f"| Workload | {' | '.join(SERVERS)} | Result (range) | Uncompiled |", "|---" * 5 + "|")
INTRODUCTION = """# Benchmark results

<!-- `make docs` generates this page from ../measurements/figures.json. -->

This page compares kvstore's compiled build with etcd and other products. \
[Performance and scale](../explanation/performance.md) discusses the results, and \
[Tests, benchmarks and releases](../development/testing.md#benchmarks) explains how to repeat them.

Each value is the median of at least three alternating runs. Medians within 10% are *equal*. A range covers the single \
pairs of runs, and is *inconclusive* if it includes 1. The last column comes from separate runs of the uncompiled \
build and the other product. The speed of the shared host varies by tens of percent within minutes, so compare \
absolute figures only within a row. Results can also vary by more than their ranges.

Unless a row says otherwise, each cluster has three members with default settings, and members and clients share the \
host. An *emulated host* has a network namespace, half a core and a sync time of 0.1 ms. A *floor* is the same client \
against trivial servers that have no log and no consensus. kvstore serves *repeated* ranges from a 4 MiB cache, and \
startup is measured after a clean shutdown. etcd-client-py runs on Python 3.14, because it has no wheel for 3.15."""
SUMMARY_ROWS = {
    (ROUTED, "ready to first response: built-in proxy"): "ready to first response: built-in proxy",
    (
        ROUTED,
        "docker run to first HTTPS response of a new site",
    ): "docker run to a new site's first HTTPS response",
    (HEADLINE, "built-in proxy, HTTPS, small responses"): "built-in proxy, HTTPS, small responses",
    (HEADLINE, "built-in proxy, HTTPS, a new connection per request (resumed TLS session)"): (
        "built-in proxy, HTTPS, a new connection per request (resumed TLS session)"
    ),
    (ONE_HOST, "puts, 32 clients"): "puts, 32 clients, three members on one host",
    (ONE_HOST, "linearizable gets, 8 connections with 32 in flight each"): (
        "linearizable gets, 8 connections with 32 in flight each, three members on one host"
    ),
    (EMULATED, "median put latency, one client"): "median put latency, one client, emulated hosts 1 ms apart",
    (
        EMULATED,
        "next write after the leader is killed",
    ): "next write after the leader is killed, emulated hosts",
    (MEMORY, "memory of an idle member"): "memory of an idle member",
    (MEMORY, "memory with a million keys"): "memory with a million keys",
}
"""The label of each row of the table on PAGE, by its group and name. The rows cover what most deployments depend on
(routing, the proxy, writes, reads, failover and memory), regardless of which product wins."""


def publish(builds_by_case, etcd, turns, resume):
    """Measures each case in a separate process, and returns the exit status. With `resume`, the cases that an
    interrupted or failed run has finished are not measured again."""
    if not resume:
        shutil.rmtree(PARTS, ignore_errors=True)
    PARTS.mkdir(parents=True, exist_ok=True)
    figures, failed = {COMPILED: [], UNCOMPILED: []}, []
    for case, builds in builds_by_case.items():
        for build in builds:
            part = PARTS / f"{case}-{build}.json"
            command = [sys.executable, "-m", "benchmarks", case, f"--etcd={etcd}", f"--turns={turns}"]
            environment = os.environ | ({} if build == COMPILED else {"SERVER_PROGRAM": ""})
            if not part.exists():
                subprocess.run([*command, f"--json={part}"], env=environment, check=False)
            if part.exists():
                figures[build] += [Figure(**fields) for fields in json.loads(part.read_text())]
            else:
                failed.append(f"{case} ({build})")
    if failed:
        print(
            f"nothing was published, because of {', '.join(failed)}; continue with --resume", file=sys.stderr
        )
        return 1
    record = {"method": describe_method(etcd)} | {
        build: [figure.to_json() for figure in figures[build]] for build in figures
    }
    RECORD.write_text(json.dumps(record, ensure_ascii=False).replace('{"group"', '\n{"group"') + "\n")
    write_pages(record)
    return 0


def describe_method(etcd):
    """Returns the text above the tables, which names the date, the versions and the host."""
    version = subprocess.check_output([etcd, "--version"], text=True).split()[2]
    method = f"Measured on {datetime.date.today()} with kvstore {VERSION} and etcd {version}, on {machine()}."
    if not has_http_urls_flag(etcd):
        method += f" This etcd release lacks `{HTTP_URLS_FLAG}`, so the TLS rows overstate kvstore's lead."
    return method


def write_pages(record: Mapping[str, Any]) -> None:
    """Writes the tables and the chart of a recorded run."""
    rewrite(PAGE, summary(record))
    FULL_PAGE.write_text(full_page(record))
    figures = [Figure(**fields) for fields in record[COMPILED]]
    CHART.write_text(chart([figure for figure in figures if figure.name.startswith(CHARTED)]))


def summary(record: Mapping[str, Any]) -> str:
    """Returns the method and the table of SUMMARY_ROWS. Raises KeyError if the record lacks one of those rows."""
    compiled, uncompiled = figures_of(record, COMPILED), figures_of(record, UNCOMPILED)
    rows = [row(label, compiled[key], uncompiled.get(key)) for key, label in SUMMARY_ROWS.items()]
    return "\n".join([record["method"], "", *HEADER, *rows])


def full_page(record: Mapping[str, Any]) -> str:
    """Returns the text of the page that has every row of a recorded run."""
    rows = table(list(figures_of(record, COMPILED).values()), figures_of(record, UNCOMPILED))
    return f"{INTRODUCTION}\n\n{record['method']}\n\n{rows}\n"


def figures_of(record: Mapping[str, Any], build: str) -> dict[tuple[str, str], Figure]:
    """Returns the recorded figures of one build, by their group and name."""
    return {(fields["group"], fields["name"]): Figure(**fields) for fields in record[build]}


def table(figures: Sequence[Figure], uncompiled: Mapping[tuple[str, str], Figure]) -> str:
    """Returns the Markdown table of the figures that have a ratio, with the groups in the order of their first rows."""
    lines = [*HEADER]
    for group in dict.fromkeys(figure.group for figure in figures):
        lines.append(f"| **{group}** | | | | |")
        for figure in figures:
            if figure.group == group and figure.ratio is not None:
                lines.append(row(figure.name, figure, uncompiled.get((group, figure.name))))
    return "\n".join(lines)


def row(label: str, figure: Figure, uncompiled: Figure | None) -> str:
    """Returns one row of a table. The Python client is never compiled, so it has only one result."""
    if uncompiled is None or figure.name.startswith("Python client"):
        second_result = ""
    else:
        second_result = uncompiled.comparison(with_range=False)
    return f"| {' | '.join((label, *figure.cells(), figure.comparison(), second_result))} |"


def chart(figures):
    """Returns an SVG bar chart of the latencies below 20 ms, with one pair of bars for each proxy."""
    figures = [figure for figure in figures if figure.of(figure.peer) < 20]
    scale, height = (
        380 / max(figure.of(name) for figure in figures for name in figure.values),
        48 * len(figures) + 44,
    )
    left = 24 + 7 * max(len(figure.name.removeprefix(CHARTED)) for figure in figures)  # 7 pixels per letter
    shapes = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{left + 520}" height="{height}" font-family="sans-serif" '
        'font-size="13"><rect width="100%" height="100%" fill="#fff"/>',
        '<text x="12" y="22" font-weight="bold">From ready to the first response (median; shorter is better)</text>',
    ]
    for row, figure in enumerate(figures):
        top = 40 + 48 * row
        shapes.append(f'<text x="12" y="{top + 22}">{escape(figure.name.removeprefix(CHARTED))}</text>')
        for y, server, color in ((top, KVSTORE, "#2563eb"), (top + 19, figure.peer, "#9ca3af")):
            width = round(figure.of(server) * scale)
            shapes.append(f'<rect x="{left}" y="{y}" width="{width}" height="17" fill="{color}"/>')
            shapes.append(f'<text x="{left + 6 + width}" y="{y + 13}">{server}: {figure.text(server)}</text>')
    return "\n".join([*shapes, "</svg>\n"])


def rewrite(page, content):
    """Replaces the text between the markers of a page. Raises ValueError if there are none."""
    text = page.read_text()
    if (match := re.search(f"{BEGIN}.*{END}", text, re.DOTALL)) is None:
        raise ValueError(f"{page} has no {BEGIN} … {END}")
    page.write_text(f"{text[: match.start()]}{BEGIN}\n{content}\n{END}{text[match.end() :]}")


if __name__ == "__main__":
    write_pages(json.loads(RECORD.read_text()))
