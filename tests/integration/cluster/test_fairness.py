"""Some rows of `python -m benchmarks fairness`, counted in CPU time of the member's event loop."""

from benchmarks.cases import fairness, fairness_calls
from benchmarks.cases.leases import grant_leases
from benchmarks.harness.raw_client import RawConnection
from tools.cluster import LocalCluster
from tools.programs import Programs

ROWS = (
    "range: ten, sorted by value",
    "range: all, sorted by value",
    "range: keys only",
    "leases: list",
    "hash of the keys",
    "election: find the leader among all keys",
    "watches: all on one stream, on ranges",
)
SIZES = fairness_calls.Sizes(keys=100_000, leases=50_000, watchers=10_000, users=0)
TURN_MAX_MS = 25
"""Well above the turns of docs/explanation/performance.md, so that a slow machine passes."""
TRIES = 3


async def test_no_call_keeps_the_event_loop_for_long(tmp_path):
    meters = fairness.Meters(tmp_path)

    async def longest_turn_ms(work):
        meters.reset()
        await work(scene)
        await fairness.term_of(scene)  # a turn is counted when it has ended
        return meters.longest_ms()

    async with Programs() as programs:
        cluster = await LocalCluster.start(str(meters.program), tmp_path, programs, 1)
        connection = await RawConnection.connect(cluster.endpoints[0])
        scene = fairness_calls.Scene(cluster.endpoints[0], connection, SIZES, cluster)
        await fairness_calls.fill_keys(connection, SIZES.keys)
        await grant_leases([connection], 1, SIZES.leases, fairness_calls.LEASE_TTL_S)
        calls = {call.name: call.work for call in fairness_calls.CALLS}
        turns = {row: min([await longest_turn_ms(calls[row]) for _ in range(TRIES)]) for row in ROWS}
        connection.close()
    assert all(0 < turn < TURN_MAX_MS for turn in turns.values()), turns
