"""A member and the gRPC proxy give the same watch guarantees in the same generated cases (watch_cases.py)."""

import asyncio
import contextlib

import pytest

from kvstore.guarantees import watches
from kvstore.guarantees.history import Violation
from tests.integration.cluster.failover.faults import faulty_cluster
from tests.integration.cluster.watches.recorded_store import RecordedStore
from tests.integration.cluster.watches.watch_cases import TOKEN_TTL_S, WatchCases
from tests.integration.cluster.watches.watch_reader import WatchReader
from tests.support.depth import scaled
from tests.support.relay import Relay
from tools.launcher.cluster import QUICK_ELECTIONS, running_cluster

pytestmark = pytest.mark.slow

FLAGS = [
    *QUICK_ELECTIONS,
    "--bcrypt-cost=4",
    f"--auth-token-ttl={TOKEN_TTL_S}",
    "--experimental-watch-progress-notify-interval=300ms",
]
SEEDS = [1, 2, *(pytest.param(3 + number, marks=pytest.mark.deep) for number in range(scaled(6)))]
"""The even seeds run with passwords."""


async def run_cases(seed, store, endpoint, *, is_proxied, run=WatchCases.run):
    readers = [WatchReader(f"reader {number}", endpoint, store, is_proxied=is_proxied) for number in range(3)]
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(reader.run()) for reader in readers]
        await run(WatchCases(seed, store, readers))
        for task in tasks:
            task.cancel()


def check(store):
    try:
        watches.check(store.history, store.timeline)
    except Violation as violation:
        text = str(violation)  # It may contain a large value.
        raise AssertionError(text if len(text) < 500 else f"{text[:300]} … {text[-200:]}") from None


@pytest.mark.parametrize("server", ["member", "proxy"])
@pytest.mark.parametrize("seed", SEEDS)
async def test_every_watch_gets_every_event(seed, server, tmp_path):
    with running_cluster(flags=FLAGS) as cluster, contextlib.ExitStack() as stack:
        store, endpoint = RecordedStore(cluster.members[0]), cluster.endpoints[0]
        if seed % 2 == 0:
            await store.enable_passwords()
        if server == "proxy":
            endpoint = stack.enter_context(contextlib.closing(Relay(tmp_path, cluster.endpoints))).endpoint
        try:
            await run_cases(seed, store, endpoint, is_proxied=server == "proxy")
        finally:
            check(store)  # A violation often explains why a case has failed.

    responses = [received.response for watch in store.history.watches for received in watch.responses]
    assert any(response.fragment for response in responses)
    assert any(response.compact_revision for response in responses)


@pytest.mark.parametrize("seed", [1, *SEEDS[2:4]])
async def test_the_proxy_hides_the_failure_of_one_of_three_members(seed, tmp_path):
    """Keepalive pings are off, because they would reveal a hung member after 15 s, which is within the test's limit."""
    with (
        faulty_cluster() as (cluster, faults),
        contextlib.closing(Relay(tmp_path, cluster.endpoints, "--dial-keepalive-time=0s")) as relay,
    ):
        store = RecordedStore(cluster.members[0])
        try:
            await run_cases(
                seed,
                store,
                relay.endpoint,
                is_proxied=True,
                run=lambda cases: cases.run_failovers(cluster, faults),
            )
        finally:
            check(store)
