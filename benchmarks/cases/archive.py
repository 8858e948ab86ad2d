"""Measures the cost of archiving, by sending the same puts to a cluster with an archive and to one without."""

from benchmarks.cases.cpu import cpu_s, own_cpu_s
from benchmarks.harness.bench import leader_of
from benchmarks.harness.load import Shape, put_request, run_h2load, write_request
from benchmarks.harness.unary import PUT
from benchmarks.reports.figures import KVSTORE, Figure

PLAIN = "without an archive"
ONE_CLIENT, MANY_CLIENTS = Shape(1, 1, 2_000), Shape(8, 32, 40_000)


async def measure(bench):
    def empty_runs():
        return {KVSTORE: [], PLAIN: []}

    rates, latencies, leader_us, with_children_us = empty_runs(), empty_runs(), empty_runs(), empty_runs()
    body = write_request(bench.folder, put_request())
    flags = ["--archive-url", f"file://{bench.folder}/archive"]
    async with (
        bench.separate_cluster(KVSTORE, flags=flags) as archived,
        bench.separate_cluster(KVSTORE) as plain,
    ):
        leaders = {KVSTORE: await leader_of(archived), PLAIN: await leader_of(plain)}
        for server in bench.alternate(2 * bench.turns, (KVSTORE, PLAIN)):
            url, pid = f"http://{leaders[server].endpoint}{PUT}", leaders[server].pid
            latencies[server].append((await run_h2load(url, ONE_CLIENT, body, log=True)).p50_ms)
            before = own_cpu_s(pid), cpu_s(pid)
            rates[server].append((await run_h2load(url, MANY_CLIENTS, body)).per_s)
            leader_us[server].append((own_cpu_s(pid) - before[0]) / MANY_CLIENTS.calls * 1e6)
            with_children_us[server].append((cpu_s(pid) - before[1]) / MANY_CLIENTS.calls * 1e6)
    return [
        Figure("Archiving", f"puts, {MANY_CLIENTS} in flight", "/s", rates),
        Figure("Archiving", "median put latency, one client", "ms", latencies),
        Figure("Archiving", "CPU time per put, on the leader", "µs", leader_us),
        Figure("Archiving", "the same, with its child processes", "µs", with_children_us),
    ]
