"""`kvctl status` reports the members that are down and the hosts that are absent."""

import asyncio
import json
import os
import signal

import pytest

from kvstore.client import Client
from kvstore.hosts import records
from tests.support.programs import run_kvctl
from tools.launcher.cluster import running_cluster

pytestmark = pytest.mark.slow


def status(endpoints, *flags):
    code, out, _ = run_kvctl(["status", "-w", "json", f"--endpoints={','.join(endpoints)}", *flags])
    report = json.loads(out)
    assert code == (1 if report["problems"] else 0)
    return report


def test_a_member_that_was_named_and_is_down_is_a_problem():
    with running_cluster(size=3) as cluster:
        leader = cluster.leader()
        hung, other = (member for member in cluster.members if member is not leader)
        endpoints = [leader.endpoint, other.endpoint, hung.endpoint]
        assert status(endpoints)["ok"]
        os.kill(hung.pid, signal.SIGSTOP)
        try:
            [problem] = status(endpoints, "--command-timeout=2s")["problems"]
        finally:
            hung.kill()
        assert f"the member at {hung.endpoint} is down" in problem
        [problem] = status(reversed(endpoints))["problems"]
        assert f"the member at {hung.endpoint} is down" in problem
        assert status(endpoints[:2])["ok"]
    [problem] = status(endpoints)["problems"]
    assert "cannot read the sites" in problem


async def test_an_absent_host_is_a_warning():
    signer = records.fingerprint("Q0E=")
    with running_cluster() as cluster:
        async with Client(cluster.endpoints) as client:
            await client.put(records.CLUSTER_KEY, records.Cluster(trusted=("Q0E=",), signer=signer).encode())
            for name in ("here", "gone"):
                await client.put(records.RECORDS + name, records.Host(name, name).encode())
            await client.put(
                records.STATUSES + "here", records.HostStatus("1.0.0", (signer,), signer).encode()
            )
        report = await asyncio.to_thread(status, cluster.endpoints)
    assert report["ok"] and report["warnings"] == [
        "the host gone is absent; start it, or see `kvctl host list`"
    ]
