"""Writes the rows as tables: to the terminal, to docs/measurements/ready-to-routed.md, and a summary between the
markers of docs/explanation/ready-to-routed.md."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from rich.console import Console
from rich.table import Table

from benchmarks.cases.routed import pictures
from benchmarks.cases.routed.rows import Row
from benchmarks.reports.figures import ETCD, KVSTORE
from benchmarks.reports.report import FOLDER, rewrite

PAGE = Path("docs/explanation/ready-to-routed.md")
TABLES = FOLDER / "ready-to-routed.md"
SHOWN = ("builtin", "haproxy", "envoy")
MARKS = {True: " ✓", False: " ✗", None: ""}


def show(rows: Sequence[Row], console: Console, where: str) -> None:
    title = f"from ready to routed, three members each; p50 / p99; {where}"
    table = Table("Interval", "Proxy", KVSTORE, ETCD, "Ratio", "Target", title=title)
    group = ""
    for row in rows:
        if row.group != group:
            group = row.group
            table.add_section()
            table.add_row(f"[bold]{group}")
        colour = {True: "[green]", False: "[red]", None: ""}[row.reached]
        what = row.hop + (f" ({row.note})" if row.note else "")
        hop = f"[dim]{what}" if row.is_detail else what
        table.add_row(
            f"  {hop}",
            row.driver,
            colour + row.text(KVSTORE),
            row.text(ETCD),
            row.ratio_text(),
            row.wanted_text(),
        )
    console.print(table)


def markdown(rows: Sequence[Row], drawn: Sequence[Path], when: str, where: str, rounds: int) -> str:
    """Returns the page with all tables."""
    wanted = [row for row in rows if not row.is_detail]
    details = [row for row in rows if row.is_detail]
    lines = [
        "# Detailed routing latency results",
        "",
        f"`make ready-to-routed PUBLISH=1` writes this page. Measured {when} on {where}; {rounds:,} rounds. "
        "Times are p50 / p99, and ratios compare the p50 values.",
        "",
        *table(wanted),
    ]
    for path in drawn:
        lines += ["", f"![{path.stem}]({path.name})"]
    if details:
        lines += ["", "## Individual steps", "", *table(details)]
    return "\n".join(lines) + "\n"


def summary(rows: Sequence[Row], when: str, where: str) -> str:
    """Returns the main figures: how soon a ready instance gets requests, and how soon a dead one gets none."""
    lines = [f"| Interval | Proxy | {KVSTORE} | {ETCD} |", "|---|---|---|---|"]
    for row in rows:
        if not row.is_detail and row.driver in SHOWN and row.group.startswith(("ready", "dead")):
            lines.append(f"| {row.hop} | {row.driver} | {row.text(KVSTORE)} | {row.text(ETCD)} |")
    return "\n".join([*lines, "", f"Times are p50 / p99, with compiled members. Measured {when} on {where}."])


def table(rows: Sequence[Row]) -> list[str]:
    """Returns lines of markdown."""
    lines = [
        f"| Interval | Proxy | {KVSTORE} | {ETCD} | kvstore ÷ etcd | Target |",
        "|---|---|---|---|---|---|",
    ]
    for row in rows:
        what = f"{row.group}: {row.hop}" + (f" ({row.note})" if row.note else "")
        verdict = row.wanted_text() + MARKS[row.reached]
        cells = (what, row.driver, row.text(KVSTORE), row.text(ETCD), row.ratio_text(), verdict)
        lines.append(f"| {' | '.join(cells)} |")
    return lines


def publish(rows: Sequence[Row], when: str, where: str, rounds: int) -> None:
    """Writes the page with all tables, its diagrams, and the summary in the manual. Raises ValueError if that page
    has no markers."""
    TABLES.write_text(markdown(rows, pictures.draw(rows, FOLDER), when, where, rounds))
    rewrite(PAGE, summary(rows, when, where))
