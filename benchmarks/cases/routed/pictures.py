"""A diagram (SVG) of the time from READY=1 to the first response: the median of each hop."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.cases.routed import hops
from benchmarks.cases.routed.rows import Row, Spread
from benchmarks.reports.figures import ETCD, KVSTORE
from benchmarks.reports.plots import prepare, save

if TYPE_CHECKING:
    from matplotlib.axes import Axes

HOP_COLOURS = {"heard": "#9ecae1", "event": "#1f6f50", "configured": "#e6a03c", "answered": "#8a8f98"}
SLOW = 5
Timed = Mapping[tuple[str, str], Row]  # by driver and mark
MARK_OF = {name: mark for mark, name in hops.NAMES.items()}


def draw(rows: Sequence[Row], folder: Path) -> list[Path]:
    """Returns the files written; none if nothing was timed. Raises ImportError without matplotlib."""
    timed = {(row.driver, MARK_OF[row.hop]): row for row in rows if row.hop in MARK_OF}
    drivers = list(dict.fromkeys(driver for driver, _ in timed))
    if not drivers:
        return []
    prepare()
    folder.mkdir(parents=True, exist_ok=True)
    return [_stacked(drivers, timed, folder / "ready-to-routed.svg")]


def _stacked(drivers: Sequence[str], timed: Timed, path: Path) -> Path:
    """Draws a bar for each proxy and server, with the median of each hop, and p99 of the total as a line. Slow
    proxies have a scale of their own."""
    from matplotlib import pyplot

    fastest = min(_whole(timed, driver).p50 for driver in drivers)
    quick = [one for one in drivers if _whole(timed, one).p50 <= SLOW * fastest]
    panels = [some for some in (quick, [one for one in drivers if one not in quick]) if some]
    canvas, grid = pyplot.subplots(
        len(panels),
        1,
        figsize=(8, 0.8 * len(drivers) + 0.7 * len(panels) + 0.5),
        layout="constrained",
        squeeze=False,
        height_ratios=[len(some) for some in panels],
    )
    for axes, some in zip(grid[:, 0], panels):
        _bars(axes, some, timed)
    grid[-1, 0].set_xlabel("ms since READY=1: medians of the hops end to end, | p99 of the whole")
    grid[0, 0].legend(frameon=False, ncols=2, fontsize=8, loc="lower center", bbox_to_anchor=(0.5, 1.0))
    return save(canvas, path)


def _bars(axes: Axes, drivers: Sequence[str], timed: Timed) -> None:
    names = []
    for at, (driver, server) in enumerate(
        (driver, server)
        for driver in reversed(drivers)
        for server in (ETCD, KVSTORE)
        if server in timed[driver, "answered"].spreads
    ):
        names.append(f"{driver}, {server}")
        left = 0.0
        medians = {mark: timed[driver, mark].spreads[server].p50 for mark in hops.WAY}
        for mark, took in hops.hop_durations(medians).items():
            label = hops.STEPS[mark] if driver == drivers[0] and server == KVSTORE else None
            faint = 1.0 if server == KVSTORE else 0.45
            axes.barh(at, took, left=left, color=HOP_COLOURS[mark], label=label, height=0.75, alpha=faint)
            left += took
        whole = timed[driver, "answered"].spreads[server]
        axes.plot([whole.p99, whole.p99], [at - 0.37, at + 0.37], color="black", linewidth=1.2)
        axes.annotate(
            f"{whole.p50:.2f} | {whole.p99:.2f}",
            (max(left, whole.p99), at),
            (4, 0),
            textcoords="offset points",
            va="center",
            fontsize=8,
        )
    axes.set_yticks(range(len(names)), names)
    axes.margins(x=0.12)
    axes.set_xlim(left=0)


def _whole(timed: Timed, driver: str) -> Spread:
    """Returns the total time with kvstore, or with the only server that was measured."""
    spreads = timed[driver, "answered"].spreads
    return spreads.get(KVSTORE) or next(iter(spreads.values()))
