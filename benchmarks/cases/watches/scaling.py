"""The case `watch-scaling`: kvstore's cost per delivered event at ten times the watchers or the history.

Each figure compares the larger size with the base size. A ratio of at most 1 means that the cost grows no faster than
the number of delivered events. --rows selects the comparisons by their names in _comparisons().
"""

import re
from collections import defaultdict
from functools import partial

from benchmarks.cases.watches import burst, resumption
from benchmarks.reports.figures import KVSTORE, Figure
from benchmarks.reports.sections import WATCH_SCALING
from kvstore.shared.open_files import raise_limit

FACTOR = 10


async def measure(bench):
    """Returns the figures of the case. Raises LoadFailed, CallFailed, ProgramFailed and TimeoutError."""
    raise_limit()
    figures, comparisons = [], _comparisons(bench)
    for name in filter(re.compile(bench.rows).search, comparisons):
        bench.say(name)
        figures += await _compare(bench, *comparisons[name])
    return figures


def _comparisons(bench):
    """Returns, by name, a title, what is scaled, its base size, and a function that measures the Cost of a size."""
    count, records = bench.size((500, 75_000), (10, 500))
    resume = partial(resumption.run, bench, KVSTORE)

    async def whole_burst(watchers):
        return (await burst.run(bench, KVSTORE, watchers)).whole

    return {
        "burst-watchers": (f"{burst.WRITES} writes", "watchers", count, whole_burst),
        "resume-watchers": (
            f"resuming in {records:,} records",
            "watchers",
            count,
            partial(resume, records=records),
        ),
        "resume-history": (f"resuming {count:,} watchers", "records", records, partial(resume, count)),
    }


async def _compare(bench, title, noun, base, cost_of):
    sizes = {KVSTORE: FACTOR * base, f"{base:,} {noun}": base}
    cpu_us, growth_bytes = defaultdict(list), defaultdict(list)
    for name in bench.alternate(servers=tuple(sizes)):
        cost = await cost_of(sizes[name])
        cpu_us[name].append(1e6 * cost.cpu_s / cost.events)
        growth_bytes[name].append(cost.growth_bytes / cost.events)
    title = f"{title}, {sizes[KVSTORE]:,} {noun}"
    return [
        Figure(WATCH_SCALING, f"{title}: CPU time per event", "µs", dict(cpu_us), at_least=1.0),
        Figure(WATCH_SCALING, f"{title}: memory growth per event", "B", dict(growth_bytes), at_least=1.0),
    ]
