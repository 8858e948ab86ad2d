"""Prints benchmark results as tables, and publishes them to docs/.

One table compares kvstore with etcd. A second table includes other servers, with one row per server and the guarantee
that its responses give.
"""

import json
import os
import platform
import re
from dataclasses import replace
from itertools import groupby
from pathlib import Path

from rich.table import Table

from benchmarks.cases.summary import GROUPS
from benchmarks.reports import plots
from benchmarks.reports.figures import ETCD, KVSTORE, Figure

FOLDER = Path("docs/measurements")
TABLES, FIGURES = FOLDER / "tables.md", FOLDER / "figures.json"
COMPILED, DEFAULT = "compiled", "not compiled"
SUMMARIES = {COMPILED: FOLDER / "summary.json", DEFAULT: FOLDER / "summary-default.json"}
PAGES = {COMPILED: Path("docs/explanation/performance.md"), DEFAULT: FOLDER / "uncompiled.md"}
BEGIN, END = "<!-- figures: begin -->", "<!-- figures: end -->"
SERVERS = (KVSTORE, f"{ETCD}, unless named")
PEERS_HEAD = ("Workload", "Server", "Median", "kvstore ÷ server", "Guarantee")


def machine():
    return f"{len(os.sched_getaffinity(0))} cores, {platform.machine()}, CPython {platform.python_version()}"


def show(figures, console):
    with_etcd, with_peers = _split_by_table(figures)
    if with_etcd:
        _show_etcd_table(with_etcd, console)
    if with_peers:
        _show_peers_table(with_peers, console)


def _split_by_table(figures):
    """Returns the figures of the table that compares with etcd, and those of the table with other servers."""
    return [one for one in figures if not one.stated], [one for one in figures if one.stated]


def _show_etcd_table(figures, console):
    title = f"three members unless stated, writes synced on a quorum; {machine()}"
    table = Table("Workload", *SERVERS, "Ratio", "Target", title=title)
    group = ""
    for figure in figures:
        if figure.group != group:
            group = figure.group
            table.add_section()
            table.add_row(f"[bold]{group}")
        colour = {True: "[green]", False: "[red]", None: ""}[figure.reached]
        table.add_row(f"  {figure.name}", *figure.cells(), colour + figure.ratio_text(), figure.wanted_text())
    console.print(table)


def _show_peers_table(figures, console):
    table = Table(*PEERS_HEAD, title=f"three members each, load from a Python client; {machine()}")
    for figure in figures:
        table.add_section()
        for row in peer_rows(figure):
            table.add_row(*row)
    console.print(table)


def peer_rows(figure):
    """Returns a row for each server of a figure."""
    rows = []
    for server in figure.values:
        ratio = "" if server == KVSTORE else figure.ratio_text(server)
        name = "" if rows else f"{figure.group}: {figure.name}"
        rows.append((name, server, figure.text(server), ratio, figure.stated.get(server, "")))
    return rows


def markdown(figures, drawn, when, turns):
    """Returns the content of tables.md."""
    with_etcd, with_peers = _split_by_table(figures)
    lines = [
        "# Detailed benchmark results",
        "",
        f"`make bench PUBLISH=1` writes this page. Measured {when} on {machine()}, with the compiled build. Values are "
        f"medians of {turns} alternating runs, and parentheses give the range of the ratio. "
        "[Performance](../explanation/performance.md#run-the-benchmarks) describes the method.",
        "",
        "![kvstore's advantage over etcd in each workload](overview.svg)",
        "",
        f"| Workload | {' | '.join(SERVERS)} | Ratio | Target |",
        "|---" * (3 + len(SERVERS)) + "|",
    ]
    for figure in with_etcd:
        cells = (
            f"{figure.group}: {figure.name}",
            *figure.cells(),
            figure.ratio_text(),
            figure.wanted_text() + {True: " ✓", False: " ✗", None: ""}[figure.reached],
        )
        lines.append(f"| {' | '.join(cells)} |")
    if with_peers:
        lines += ["", f"| {' | '.join(PEERS_HEAD)} |", "|---" * len(PEERS_HEAD) + "|"]
        lines += [f"| {' | '.join(row)} |" for figure in with_peers for row in peer_rows(figure)]
    lines.append("")
    for path in drawn:
        if path.stem != "overview":
            lines.append(f"![{path.stem}]({path.name})")
    return "\n".join(lines) + "\n"


def build():
    """Returns which build was measured: the Makefile sets SERVER_PROGRAM for the compiled one."""
    return COMPILED if os.environ.get("SERVER_PROGRAM") else DEFAULT


def summary(figures, measured_on):
    """Returns the summary table of one build. Each ratio is the quotient of the two medians in its row."""
    lines = [f"| Workload | {' | '.join(SERVERS)} | Ratio |", "|---|---|---|---|"]
    for group, members in groupby(figures, key=lambda figure: figure.group):
        lines.append(f"| **{group}** | | | |")
        for figure in members:
            ratio = figure.ratio_text().partition(" (")[0]
            lines.append(f"| {figure.name} | {' | '.join(figure.cells())} | {ratio} |")
    return "\n".join(
        [*lines, "", f"Medians of alternating runs, measured {_days(figures)} on {measured_on}."]
    )


def _days(figures):
    days = sorted({one.when for one in figures})
    return " to ".join(dict.fromkeys((days[0], days[-1]))) if days else "never"


def publish(figures, when, turns):
    """Records the figures, and updates the pages that show them: those of the summary for each build, all others for
    the compiled one. Rows that were not measured keep their values and dates. Raises ValueError if a page has no
    markers."""
    figures = [replace(one, when=when) for one in figures]
    main = [one for one in figures if one.group in GROUPS]
    others = [one for one in figures if one.group not in GROUPS]
    if main:
        path = SUMMARIES[build()]
        main = sorted(_merged(path, main), key=lambda one: GROUPS.index(one.group))
        _record(path, main, when, turns)
        rewrite(PAGES[build()], summary(main, machine()))
    if others and build() == COMPILED:
        others = _merged(FIGURES, others)
        _record(FIGURES, others, when, turns)
        TABLES.write_text(markdown(others, plots.draw(others, FOLDER), _days(others), turns))


def _merged(path, figures):
    """Returns the figures recorded in a file, with the given ones in place of their predecessors or at the end.
    A row that no case measures any longer must be deleted from the file."""
    record = json.loads(path.read_text()) if path.exists() else {"figures": []}
    before = [
        Figure.from_json({**one, "when": one.get("when") or record["when"]}) for one in record["figures"]
    ]
    return list({(one.group, one.name, one.load): one for one in (*before, *figures)}.values())


def _record(path, figures, when, turns):
    record = {
        "when": when,
        "machine": machine(),
        "turns": turns,
        "figures": [one.to_json() for one in figures],
    }
    path.write_text(json.dumps(record, indent=1) + "\n")


def rewrite(page, figures):
    """Replaces the text between the markers of a page. Raises ValueError if there are none."""
    text = page.read_text()
    found = re.search(f"{BEGIN}.*{END}", text, re.DOTALL)
    if found is None:
        raise ValueError(f"{page} has no {BEGIN} … {END}")
    page.write_text(f"{text[: found.start()]}{BEGIN}\n{figures}\n{END}{text[found.end() :]}")
