"""Draws the figures as SVG files: an overview of the ratios to etcd, and one plot for each group of growing loads."""

from collections import defaultdict

from benchmarks.reports.figures import ETCD, KVSTORE

COLOURS = {
    KVSTORE: "#1f6f50",
    ETCD: "#8a8f98",
    "zookeeper": "#3b6ea5",
}
WORSE = "#c2571a"
LOADS = {
    "put": "puts in flight",
    "range": "keys in the answer",
    "txn": "clients",
    "watch fan-out": "watchers",
    "watch fan-out, p99": "watchers",
    "members": "members",
    "linearizable get": "gets in flight",
    "serializable get": "gets in flight",
    "memory by keys": "keys",
    "peers, put": "puts in flight",
    "peers, get": "gets in flight",
    "catch-up by distance": "revisions back",
}


def draw(figures, folder):
    """Returns the files written. Raises ImportError without matplotlib."""
    prepare()
    folder.mkdir(parents=True, exist_ok=True)
    compared = [one for one in figures if one.advantage and not (one.stated or _is_over_time(one))]
    paths = [_overview(compared, folder / "overview.svg")] if compared else []
    groups = defaultdict(list)
    for figure in figures:
        if figure.load is not None:
            groups[figure.group].append(figure)
    if slow := {group: groups.pop(group) for group in list(groups) if _is_over_time(groups[group][0])}:
        paths.append(_over_time(slow, folder / "slow-machine.svg"))
    for group, rows in groups.items():
        if len(rows) > 2:
            paths.append(_growth(group, rows, folder / f"{_file_name(group)}.svg"))
    return paths


def _is_over_time(figure):
    return figure.load is not None and figure.group.startswith("slow ")


def prepare():
    """Makes matplotlib write reproducible files, without a display. Raises ImportError without matplotlib."""
    import matplotlib

    matplotlib.use("svg")
    matplotlib.rcParams.update({"svg.hashsalt": "kvstore", "font.size": 9, "axes.spines.top": False})
    matplotlib.rcParams["axes.spines.right"] = False


def _overview(figures, path):
    from matplotlib import pyplot

    canvas, axes = pyplot.subplots(figsize=(9, 0.26 * len(figures) + 1.1), layout="constrained")
    rows = list(reversed(figures))
    values = [one.advantage or 1.0 for one in rows]
    axes.barh(
        range(len(rows)),
        [value - 1 for value in values],
        left=1,
        color=[COLOURS[KVSTORE] if value >= 1 else WORSE for value in values],
    )
    for at, value in enumerate(values):
        side = "left" if value >= 1 else "right"
        axes.annotate(
            f"{value:,.0f}×" if value >= 10 else f"{value:.2g}×",
            (value, at),
            (3 if value >= 1 else -3, 0),
            textcoords="offset points",
            ha=side,
            va="center",
            fontsize=8,
        )
    axes.set_xscale("log", base=2)
    axes.margins(x=0.12, y=0.01)
    axes.axvline(1, color="black", linewidth=0.8)
    axes.set_yticks(range(len(rows)), [f"{one.group}: {one.name}" for one in rows])
    axes.xaxis.set_major_formatter(lambda value, _: f"{value:g}×")
    axes.set_xlabel("times better than etcd in the same run")
    return save(canvas, path)


def _growth(group, rows, path):
    from matplotlib import pyplot

    canvas, axes = pyplot.subplots(figsize=(5.2, 3.2), layout="constrained")
    for server in dict.fromkeys(server for one in rows for server in one.values):
        there = [one for one in rows if server in one.values]
        loads = [one.load or 0 for one in there]
        axes.plot(loads, [one.of(server) for one in there], "o-", color=COLOURS[server], label=server)
        lowest = [min(one.values[server]) for one in there]
        highest = [max(one.values[server]) for one in there]
        axes.fill_between(loads, lowest, highest, color=COLOURS[server], alpha=0.15, linewidth=0)
    _scales(axes, group, rows[0].unit)
    return save(canvas, path)


def _over_time(groups, path):
    """A panel for each group. Their loads are seconds since an event."""
    from matplotlib import pyplot

    lines = -(-len(groups) // 3)
    canvas, panels = pyplot.subplots(
        lines, 3, figsize=(9, 2.4 * lines), sharex=True, sharey=True, squeeze=False, layout="constrained"
    )
    for axes, (group, rows) in zip(panels.flat, groups.items()):
        for server in rows[0].values:
            values = [one.of(server) for one in rows]
            axes.plot([one.load for one in rows], values, ".-", color=COLOURS[server], label=server)
        axes.axvline(0, color=WORSE, linewidth=0.8)
        axes.set_yscale("log")
        axes.yaxis.set_major_formatter(lambda value, _: f"{value:,g}")
        axes.grid(alpha=0.25, linewidth=0.5)
        axes.set_title(group, loc="left")
    panels[0, 0].legend(frameon=False)
    canvas.supxlabel("seconds since the machine became slow", fontsize=9)
    canvas.supylabel("p99 of puts, ms", fontsize=9)
    return save(canvas, path)


def _scales(axes, group, unit):
    axes.set_xscale("log")
    axes.set_yscale("log")
    for axis in (axes.xaxis, axes.yaxis):
        axis.set_major_formatter(lambda value, _: f"{value:,g}" if value >= 1 else f"{value:g}")
        axis.set_minor_formatter(lambda value, _: "")
    axes.grid(alpha=0.25, which="both", linewidth=0.5)
    axes.set_xlabel(LOADS.get(group, ""))
    axes.set_ylabel("a second" if unit == "/s" else unit)
    axes.set_title(group, loc="left")
    axes.legend(frameon=False)


def save(canvas, path):
    from matplotlib import pyplot

    canvas.savefig(path, metadata={"Date": None})
    pyplot.close(canvas)
    return path


def _file_name(group):
    return "-".join("".join(c if c.isalnum() else " " for c in group).split())
