"""Runs every published case on both builds, and writes the results to the manual.

The page is written only if every case has succeeded. A resumed run reuses the finished cases without checking their
age, so resume only with the same build and host.
"""

import datetime
import json
import os
import re
import shutil
import subprocess
import sys
from html import escape
from pathlib import Path

from benchmarks.harness.place import HTTP_URLS_FLAG, has_http_urls_flag
from benchmarks.reports.figures import KVSTORE, Figure
from benchmarks.reports.report import COMPILED, SERVERS, UNCOMPILED, machine
from kvstore.version import VERSION

PAGE = Path("docs/explanation/performance.md")
RECORD = Path("docs/measurements/figures.json")
CHART = Path("docs/measurements/ready-to-routed.svg")
PARTS = Path("build/benchmark-run")
BEGIN, END = "<!-- figures: begin -->", "<!-- figures: end -->"
CHARTED = "ready to first response: "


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
    method = describe_method(etcd)
    record = {"method": method} | {
        build: [figure.to_json() for figure in figures[build]] for build in figures
    }
    RECORD.write_text(json.dumps(record, ensure_ascii=False).replace('{"group"', '\n{"group"') + "\n")
    rewrite(PAGE, f"{table(figures[COMPILED], figures[UNCOMPILED])}\n\n{method}")
    CHART.write_text(chart([figure for figure in figures[COMPILED] if figure.name.startswith(CHARTED)]))
    return 0


def describe_method(etcd):
    """Returns the text below the table, which names the date, the versions and the host."""
    version = subprocess.check_output([etcd, "--version"], text=True).split()[2]
    method = f"Measured on {datetime.date.today()} with kvstore {VERSION} and etcd {version}, on {machine()}."
    if not has_http_urls_flag(etcd):
        method += f" This etcd release lacks `{HTTP_URLS_FLAG}`, so the TLS rows overstate kvstore's lead."
    return method


def table(compiled, uncompiled):
    """Returns the Markdown table of the figures that have a ratio, with the groups in the order of their first rows."""
    other_ratios = {(figure.group, figure.name): figure.ratio_text() for figure in uncompiled}
    lines = [f"| Workload | {' | '.join(SERVERS)} | Ratio (range) | Ratio, uncompiled |", "|---" * 5 + "|"]
    for group in dict.fromkeys(figure.group for figure in compiled):
        lines.append(f"| **{group}** | | | | |")
        for figure in compiled:
            if figure.group == group and figure.ratio is not None:
                cells = (
                    figure.name,
                    *figure.cells(),
                    figure.ratio_text(),
                    other_ratios.get((group, figure.name), ""),
                )
                lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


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
