"""The case `watches`: watches during a deployment and after a restart, compared with etcd.

Every run has new members. --rows selects the scenarios by their names in ROWS.
"""

import re
from collections import defaultdict
from functools import partial

from benchmarks.cases.watches import burst, deployment, floor, prefix_resumption, restart, resumption
from benchmarks.reports.figures import ETCD, KVSTORE, Figure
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


async def resumed_prefixes(bench, count, changes, is_scattered, target):
    count, changes = bench.size((count, changes), (40, 400))
    costs = await _runs(bench, prefix_resumption.run, count, changes, is_scattered)
    start = f"at scattered revisions up to {changes:,}" if is_scattered else f"{changes:,} changes"
    name = f"{count:,} watches resume on {prefix_resumption.PREFIXES} prefixes, {start} back: CPU time"
    return [Figure(WATCHES, name, "ms", _convert(costs, lambda cost: 1e3 * cost.cpu_s), at_least=target)]


async def last_proxy(bench, per_s, target, floor_target=None):
    count, seconds = bench.size((PROXIES, 3), (QUICK_PROXIES, 0.3))
    peers = (ETCD, floor.FLOOR) if floor_target else (ETCD,)
    times_s = await _runs(bench, deployment.last_proxy_s, count, per_s, round(per_s * seconds), peers=peers)
    times_ms = _convert(times_s, lambda time_s: 1e3 * time_s)
    name = f"{count:,} proxies, {per_s} new instances per second: until the last proxy knows, median"

    def figure(title, peer, at_least):
        return Figure(WATCHES, title, "ms", {KVSTORE: times_ms[KVSTORE], peer: times_ms[peer]}, at_least)

    figures = [figure(name, ETCD, target)]
    if floor_target:
        figures.append(figure(f"{name}, compared with its floor", floor.FLOOR, floor_target))
    return figures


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
    "prefixes": partial(resumed_prefixes, count=400, changes=6_000, is_scattered=False, target=0.8),
    "prefixes-scattered": partial(resumed_prefixes, count=500, changes=20_000, is_scattered=True, target=1.0),
    f"deployment-{SLOW_PER_S}": partial(last_proxy, per_s=SLOW_PER_S, target=0.4, floor_target=1.3),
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


async def _runs(bench, scenario, *arguments, peers=(ETCD,)):
    """Returns the results of a scenario's runs, by server."""
    results = defaultdict(list)
    for server in bench.alternate(servers=(KVSTORE, *peers)):
        results[server].append(await scenario(bench, server, *arguments))
    return dict(results)


def _convert(results, value_of):
    return {server: [value_of(result) for result in runs] for server, runs in results.items()}
