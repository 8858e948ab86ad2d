"""Long requests from `python -m benchmarks fairness` yield to other clients."""

import pytest

from benchmarks.cases import fairness, fairness_calls
from benchmarks.cases.cpu import own_cpu_s
from benchmarks.cases.leases import grant_leases
from benchmarks.harness.raw_client import RawConnection
from tools.launcher.cluster import new_cluster
from tools.launcher.process import Programs

CALL_NAMES = (
    "range: ten, sorted by value",
    "range: all, sorted by value",
    "range: keys only",
    "leases: list",
    "hash of the keys",
    "election: find the leader among all keys",
    "watches: all on one stream, on ranges",
)
SIZES = fairness_calls.Sizes(keys=100_000, leases=50_000, watchers=10_000, users=0)


@pytest.mark.deep
async def test_long_requests_are_spread_over_iterations_of_the_event_loop(tmp_path):
    """A request that never yields would spend nearly all of its CPU time in one iteration, on any host."""
    meters = fairness.Meters(tmp_path)

    async def longest_fraction(work):
        """Runs `work`, and returns the fraction of the member's CPU time that the longest iteration took."""
        meters.reset()
        cpu_before_s = own_cpu_s(cluster.members[0].pid)
        await work(scene)
        await fairness.term_of(scene)  # an iteration is counted only when it has ended
        return meters.longest_ms() / 1000 / (own_cpu_s(cluster.members[0].pid) - cpu_before_s)

    async with Programs() as programs:
        cluster = await new_cluster(tmp_path, 1, server=str(meters.program)).start(programs)
        connection = await RawConnection.connect(cluster.endpoints[0])
        scene = fairness_calls.Scene(cluster.endpoints[0], connection, SIZES, cluster)
        await fairness_calls.fill_keys(connection, SIZES.keys)
        await grant_leases([connection], 1, SIZES.leases, fairness_calls.LEASE_TTL_S)
        calls = {call.name: call.work for call in fairness_calls.CALLS}
        fractions = {name: await longest_fraction(calls[name]) for name in CALL_NAMES}
        connection.close()
    assert all(0 < fraction < 0.5 for fraction in fractions.values()), fractions
