"""Compares a few figures with their recorded baseline, to detect performance regressions.

The servers are measured in many short runs, and the medians are compared, because other load on a shared machine
usually disturbs only single runs.
"""

import json
from pathlib import Path
from statistics import median

from benchmarks.cases.large_store import resident_mib
from benchmarks.harness import rows
from benchmarks.harness.load import Shape, put_request
from benchmarks.harness.rows import Row
from benchmarks.reports.figures import Figure
from benchmarks.reports.report import build, show

TURNS = 9
REGRESSION_FACTOR = 0.8
ATTEMPTS = 3


# Each row takes kvstore a third of a second, and etcd two to three times as long. These rows have nearly the same
# ratio when the machine is slow. The ratios of a single get and of 4 KiB puts vary, so they are omitted.
ROWS = (
    Row("put, 1 x 1 in flight", rows.PUT, put_request(), Shape(1, 1, 400)),
    Row("put, 32 x 1 in flight", rows.PUT, put_request(), Shape(32, 1, 4_000)),
    Row("put, 8 x 32 in flight", rows.PUT, put_request(), Shape(8, 32, 15_000)),
    Row("linearizable get, 8 x 32 in flight", rows.RANGE, rows.GET, Shape(8, 32, 25_000)),
    Row("range of 1,000 keys, 4 x 1 in flight", rows.RANGE, rows.THOUSAND, Shape(4, 1, 300)),
)


async def measure(bench):
    async with bench.with_new_clusters() as fresh:
        figures = await rows.measure(fresh, "Baseline", ROWS, TURNS)
        memory = {server: resident_mib(cluster) for server, cluster in fresh.clusters.items()}
    return [*figures, Figure("Baseline", "memory of a member afterwards", "MiB", memory)]


def main(run, options, console):
    """Compares the figures with their baseline. Returns exit status 1 if a figure is below REGRESSION_FACTOR times
    its baseline in each of ATTEMPTS runs: a single bad run may be due to other load on the machine. `run` measures
    new clusters. With options.record, the medians of ATTEMPTS runs become the baseline."""
    record_file = Path(__file__).parents[1] / f"baseline-{build()}.json"
    if options.record:
        runs = [advantages(run(), console) for _ in range(ATTEMPTS)]
        if not all(runs):
            return 1  # the error is printed already
        ratios = {name: round(median(result[name] for result in runs), 2) for name in runs[0]}
        record_file.write_text(json.dumps(ratios, indent=1) + "\n")
        return 0
    if not record_file.exists():
        console.print(f"there is no {record_file} yet: python -m benchmarks --smoke --record makes it")
        return 1
    record = json.loads(record_file.read_text())
    best = {}
    for attempt in range(1, ATTEMPTS + 1):
        for name, ratio in advantages(run(), console).items():
            best[name] = max(best.get(name, 0.0), ratio)
        regressed = regressions(best, record)
        if not regressed:
            console.print(
                f"{len(record)} figures are as recorded, or better than {REGRESSION_FACTOR:g} of it"
            )
            return 0
        for line in regressed:
            console.print(f"attempt {attempt} of {ATTEMPTS}: {line}")
    return 1


def advantages(figures, console):
    """Returns how many times better than etcd each figure is."""
    show(figures, console)
    return {figure.name: figure.advantage for figure in figures if figure.advantage is not None}


def regressions(measured, recorded):
    """Returns a line for each figure that is missing, or more than a fifth worse than recorded."""
    lines = []
    for name, baseline in recorded.items():
        current = measured.get(name)
        if current is None:
            lines.append(f"{name}: not measured")
        elif current < REGRESSION_FACTOR * baseline:
            lines.append(f"{name}: {current:.2f} times as good as etcd, recorded {baseline:.2f}")
    return lines
