"""Prints benchmark results as a table."""

import os
import platform
from itertools import groupby

from rich.table import Table

from benchmarks.reports.figures import ETCD, KVSTORE

COMPILED, UNCOMPILED = "compiled", "uncompiled"
SERVERS = (KVSTORE, f"{ETCD}, unless named")


def machine():
    return f"{len(os.sched_getaffinity(0))} cores, {platform.machine()}, CPython {platform.python_version()}"


def build():
    """Returns the build that is measured. The Makefile sets SERVER_PROGRAM for the compiled one."""
    return COMPILED if os.environ.get("SERVER_PROGRAM") else UNCOMPILED


def show(figures, console):
    table = Table("Workload", *SERVERS, "Ratio (range)", "Target", title=f"{build()} build; {machine()}")
    for group, members in groupby(figures, key=lambda figure: figure.group):
        table.add_section()
        table.add_row(f"[bold]{group}")
        for figure in members:
            color = {True: "[green]", False: "[red]", None: ""}[figure.reached]
            ratio, target = figure.ratio_text(), figure.target_text()
            judged = (color + ratio, target) if figure.limit is None else (ratio, color + target)
            table.add_row(f"  {figure.name}", *figure.cells(), *judged)
    console.print(table)
