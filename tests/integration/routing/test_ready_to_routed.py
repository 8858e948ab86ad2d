"""The time from ready to routed: its benchmark, the times that routers report, and announcements without delay.

An instance is "routed" once a router has told its proxy to send requests to the instance."""

import asyncio
import json
import logging
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from kvstore.catalog.instance import Instance
from kvstore.client import Client
from kvstore.services.readiness.registration import Registration
from tests.support.http import metric
from tests.support.routing.announcements import stored, until_stored
from tests.support.routing.clients import sending_requests
from tools.launcher.proxies import start_proxy
from tools.launcher.waiting import TIMEOUT_S, until

STORES = ("kvstore",)  # etcd does not implement these RPCs
ROOT = Path(__file__).parents[3]


@pytest.mark.deep
def test_the_benchmark_measures_both_stores(tmp_path):
    output = tmp_path / "figures.json"
    command = [sys.executable, "-m", "benchmarks", "routed", "--quick", "--rows=HAProxy", f"--json={output}"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=110)
    assert result.returncode == 0, result.stdout + result.stderr
    (figure,) = json.loads(output.read_text())
    assert figure["name"] == "ready to first response: HAProxy"
    for store in ("kvstore", "etcd"):
        assert len(figure["values"][store]) == 3 and min(figure["values"][store]) > 0


def routed_times(endpoint):
    """Returns the sum in seconds and the count of the member's ready-to-routed metric."""
    return tuple(metric(endpoint, f"kvstore_ready_to_routed_seconds_{part}") for part in ("sum", "count"))


@pytest.mark.deep
@pytest.mark.parametrize("kind", ["builtin", "haproxy"])
async def test_the_time_of_each_new_instance_is_reported(env, tmp_path, kind):
    await env.announce("early")
    proxy = await start_proxy(kind, env, tmp_path)
    async with sending_requests(proxy.url) as traffic:
        await traffic.until_served_by("early")
        before, started = routed_times(env.endpoint), time.monotonic()
        await env.announce("new")

        await until(lambda: routed_times(env.endpoint)[1] > before[1], "the router's report")
    total_s, count = routed_times(env.endpoint)
    assert count == before[1] + 1, "only instances newer than the router may be reported"
    assert 0 <= total_s - before[0] <= time.monotonic() - started


def wait_blocking(env, instance_ids):
    """Waits until the store has these instances, without letting this thread's event loop run."""
    deadline = time.monotonic() + TIMEOUT_S
    with ThreadPoolExecutor(1) as pool:
        while set(pool.submit(asyncio.run, stored(env)).result()) != instance_ids:
            assert time.monotonic() < deadline, f"the store does not hold {instance_ids}"


@pytest.mark.slow
async def test_changes_are_sent_without_waiting_for_the_event_loop(env, caplog):
    caplog.set_level(logging.INFO)
    instance = Instance(env.service, "a", "127.0.0.1:1")
    async with Client(env.endpoint, wait_for_endpoints=False) as client:
        registration = Registration(client, 2000)
        registration_task = asyncio.create_task(registration.run())
        registration.want(instance)
        await until_stored(env, "a")
        while registration.announced is None:  # noqa: ASYNC110 - the response is in flight
            await asyncio.sleep(0.001)
        await asyncio.sleep(0)  # lets the registration's task become idle
        registration.want(None)
        wait_blocking(env, set())
        # The registration has not read the response to its withdrawal yet.
        registration.want(replace(instance, weight=7))
        await until_stored(env, "a")
        while registration.announced is None:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        await asyncio.sleep(0)
        registration.withdraw_now()
        wait_blocking(env, set())
        registration_task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await registration_task
    messages = [record.message for record in caplog.records if "withdrawn" in record.message]
    assert messages == ["withdrawn", "withdrawn"]
