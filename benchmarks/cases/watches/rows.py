"""The case `watches`: watches during a deployment and after a restart, compared with etcd.

Every run has new members. --rows selects the scenarios by their names in ROWS.
"""

import re
from collections import defaultdict
from functools import partial

from benchmarks.cases.watches import burst, deployment, restart, resumption
from benchmarks.reports.figures import Figure
from benchmarks.reports.sections import WATCHES
from kvstore.shared.open_files import raise_limit

PROXIES, QUICK_PROXIES = 1_000, 30
SLOW_PER_S, FAST_PER_S = 20, 100


async def unrelated_event(bench):
    count = bench.size(2_000, 50)
    results = await _runs(bench, burst.run, count)
    cpu_ms = _convert(results, lambda result: 1e3 * result.cpu_s)
    delay_ms = _convert(results, lambda result: 1e3 * result.delay_s)
    name = f"an unrelated event after {burst.WRITES} writes to {count:,} watchers"
    return [
        Figure(WATCHES, f"{name}: CPU time after the put's acknowledgment", "ms", cpu_ms, limit=25),
        Figure(WATCHES, f"{name}: delay after the put is sent", "ms", delay_ms),
    ]


async def resumed_watches(bench):
    count, records = bench.size((500, 75_000), (20, 1_000))
    cpu_ms = _convert(await _runs(bench, resumption.run, count, records), lambda cost: 1e3 * cost.cpu_s)
    name = f"{count:,} watches resume at scattered revisions of {records:,} records: CPU time"
    return [Figure(WATCHES, name, "ms", cpu_ms, at_least=0.5)]


async def last_proxy(bench, per_s, target):
    count, seconds = bench.size((PROXIES, 3), (QUICK_PROXIES, 0.3))
    times_s = await _runs(bench, deployment.last_proxy_s, count, per_s, round(per_s * seconds))
    name = f"{count:,} proxies, {per_s} new instances per second: until the last proxy knows, median"
    return [Figure(WATCHES, name, "ms", _convert(times_s, lambda time_s: 1e3 * time_s), at_least=target)]


async def restarted_member(bench):
    count = bench.size(5_000, 50)
    name = f"a member with {count:,} watchers restarts under writes: until all have caught up"
    return [Figure(WATCHES, name, "s", await _runs(bench, restart.catch_up_s, count), at_least=0.5)]


async def first_response(bench):
    count, seconds = bench.size((PROXIES, 10), (QUICK_PROXIES, 0.2))
    times_s = await _runs(bench, deployment.first_response_p99_s, count, FAST_PER_S, seconds)
    name = (
        f"{count:,} proxies, {FAST_PER_S} new instances per second: "
        "ready to first response through the built-in proxy, p99"
    )
    return [Figure(WATCHES, name, "ms", _convert(times_s, lambda time_s: 1e3 * time_s), at_least=0.5)]


ROWS = {
    "burst": unrelated_event,
    "resume": resumed_watches,
    f"deployment-{SLOW_PER_S}": partial(last_proxy, per_s=SLOW_PER_S, target=0.4),
    f"deployment-{FAST_PER_S}": partial(last_proxy, per_s=FAST_PER_S, target=0.25),
    "restart": restarted_member,
    "first-response": first_response,
}


async def measure(bench):
    """Returns the figures of the case. Raises LoadFailed, CallFailed, ProgramFailed and TimeoutError."""
    raise_limit()
    figures = []
    for name in filter(re.compile(bench.rows).search, ROWS):
        bench.say(name)
        figures += await ROWS[name](bench)
    return figures


async def _runs(bench, scenario, *arguments):
    """Returns the results of a scenario's runs, by server."""
    results = defaultdict(list)
    for server in bench.alternate():
        results[server].append(await scenario(bench, server, *arguments))
    return dict(results)


def _convert(results, value_of):
    return {server: [value_of(result) for result in runs] for server, runs in results.items()}
