"""The proxies keep serving requests while most hosts are silent, whether those hosts are cut off or dead."""

import asyncio
import time
from collections import Counter

import pytest

from tests.integration.routing.store_trouble.routed_hosts import APPLICATIONS, ENDPOINTS, routed_hosts
from tools.launcher.waiting import until

TTL_S = 2
"""The default of `kvctl announce --ttl`."""
HOLD_S = 15
"""A value for --max-expiry-hold that outlasts the seconds in which the built-in proxy detects the dead hosts."""


def assert_none_failed(outcomes):
    failures = Counter((each.status, each.text) for each in outcomes if each.status != 200)
    slowest_s = max(each.ended_at - each.started_at for each in outcomes)
    assert not failures, f"of {len(outcomes)} requests, the slowest of which took {slowest_s:.1f} s"


def responders(outcomes, since):
    """Returns the instances that have served a request that started after a monotonic time."""
    return {each.text for each in outcomes if each.status == 200 and each.started_at > since}


@pytest.mark.parametrize(
    ("proxy", "outage_s", "afterward_s", "is_proxy_cut_off"),
    [
        pytest.param("builtin", 3, TTL_S, False, marks=pytest.mark.slow),
        pytest.param("builtin", 12, 8, False, marks=pytest.mark.deep),
        pytest.param("builtin", 12, 8, True, marks=pytest.mark.deep),
        pytest.param("haproxy", 12, 8, False, marks=pytest.mark.deep),
        pytest.param("haproxy", 12, 8, True, marks=pytest.mark.deep),
    ],
)
async def test_no_request_fails_while_the_store_is_cut_off(
    tmp_path, proxy, outage_s, afterward_s, is_proxy_cut_off
):
    async with routed_hosts(tmp_path, proxy) as hosts:
        before = await hosts.create_revisions()
        async with hosts.traffic() as outcomes:
            hosts.cut(["store"], [*APPLICATIONS, "proxy"] if is_proxy_cut_off else APPLICATIONS)
            await asyncio.sleep(outage_s)
            held_count = await hosts.held_count()
            hosts.reconnect()
            await asyncio.sleep(afterward_s)
            ended_at = time.monotonic()
            await until(
                lambda: responders(outcomes, ended_at) == set(APPLICATIONS), "all instances to respond"
            )
        assert_none_failed(outcomes)
        assert await hosts.create_revisions() == before, "an instance was deleted"
        assert held_count == len(APPLICATIONS), "the instances should have outlived their TTL"
        assert await hosts.held_count() == 0


@pytest.mark.deep
@pytest.mark.parametrize("dead_count", [3, 4])
async def test_the_survivors_serve_requests_until_the_hold_of_dead_hosts_ends(tmp_path, dead_count):
    dead, survivors = APPLICATIONS[:dead_count], set(APPLICATIONS[dead_count:])
    async with routed_hosts(tmp_path, "builtin", f"--max-expiry-hold={HOLD_S}s") as hosts:
        before = await hosts.create_revisions()
        async with hosts.traffic() as outcomes:
            hosts.cut(dead, ["store", "proxy"])
            died_at = time.monotonic()
            await until(hosts.held_count, "the hold")
            for endpoint in ENDPOINTS:
                assert "overdue" in await hosts.kvctl("status", f"--endpoints={endpoint}")
            assert await hosts.create_revisions() == before, "an instance was deleted during the hold"
            for name in dead:
                await hosts.route.wait_line(f" -{name}", timeout_s=HOLD_S + TTL_S + 5)
            removed_at = time.monotonic()
            await until(lambda: responders(outcomes, removed_at) == survivors, "the survivors to respond")
        assert removed_at - died_at > HOLD_S
        assert await hosts.create_revisions() == {name: before[name] for name in survivors}
        assert await hosts.held_count() == 0
        assert "overdue" not in await hosts.kvctl("status")
    during_hold = [each for each in outcomes if each.ended_at < died_at + HOLD_S]
    assert responders(during_hold, died_at + TTL_S) == survivors
    later = [each for each in during_hold if each.started_at > died_at + TTL_S]
    delayed = [each for each in later if each.ended_at - each.started_at > 0.9]
    assert len(delayed) <= dead_count * HOLD_S / 2, "a dead instance gets only single trial requests"
    assert_none_failed(outcomes)
