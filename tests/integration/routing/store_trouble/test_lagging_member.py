"""Routers and `kvctl status` leave a member whose disk has stalled, while other watches stay, as with etcd."""

import asyncio
import json

import pytest

from kvstore.catalog.instance import Instance, encode
from kvstore.client import Client
from kvstore.discovery import Instances
from tests.support.routing.stalled_disk import stalled_disk
from tools.launcher.cluster import QUICK_ELECTIONS, running_cluster
from tools.launcher.process import Programs
from tools.launcher.programs import KVCTL
from tools.launcher.waiting import until

pytestmark = pytest.mark.slow
OLD, NEW = (Instance("web", name, "10.0.0.1:80") for name in ("old", "new"))


async def status(programs, *members):
    endpoints = ",".join(member.endpoint for member in members)
    program = await programs.start("status", [*KVCTL, f"--endpoints={endpoints}", "status", "-w", "json"])
    return await program.wait_exit(), json.loads(program.lines[-1])


async def move_leader(programs, leader, successor):
    member_id = format(successor.status().header.member_id, "x")
    program = await programs.start(
        "move", [*KVCTL, f"--endpoints={leader.endpoint}", "move-leader", member_id]
    )
    assert await program.wait_exit() == 0, program.tail()


async def test_a_stalled_member_hides_no_deployment():
    with running_cluster(size=3, flags=QUICK_ELECTIONS) as cluster:
        stalled = cluster.leader()  # Routers prefer the leader when they start.
        others = [member for member in cluster.members if member is not stalled]
        async with (
            Programs() as programs,
            Client([member.endpoint for member in others]) as writer,
            Client(cluster.endpoints) as client,
            Client(stalled.endpoint) as only_stalled,
            Instances("web", endpoints=client) as instances,
            Instances("web", endpoints=only_stalled) as captive_instances,
            only_stalled.watch("/kvstore/", prefix=True) as watch,
        ):

            def are_listed(listing, *ids):
                return sorted(instance.id for instance in listing) == sorted(ids)

            async def write():
                await writer.put(OLD.key, encode(OLD))
                await asyncio.sleep(0.05)  # Each write needs its own sync.

            resumptions = []
            watch.on_resumed = lambda: resumptions.append(True)
            await write()
            await until(lambda: are_listed(instances, "old"))
            await move_leader(programs, stalled, others[0])
            async with stalled_disk(programs, stalled.pid, write):
                # A follower cannot continue without storing the new term.
                await move_leader(programs, *others)
                await writer.put(NEW.key, encode(NEW))
                await until(lambda: are_listed(instances, "old", "new"), "the router to move")
                assert are_listed(captive_instances, "old")

                async def is_named():
                    exit_status, report = await status(programs, stalled, *others)
                    return report if exit_status == 1 and report["problems"] else None

                report = await until(is_named)
                assert [text.partition(" is ")[0] for text in report["problems"]] == [
                    f"the member {stalled.name}"
                ]
                assert report["services"][0]["summary"] == "new, old", (
                    "the status was read from the stalled member"
                )
                assert "only members that are behind" in (await status(programs, stalled))[1]["problems"][0]
            await until(lambda: are_listed(captive_instances, "old", "new"), "the member to catch up")
            while NEW.key not in [event.kv.key for event in (await watch.next(20)).events]:
                pass
            assert not resumptions

            async def is_healthy():
                return (await status(programs, *others))[0] == 0

            await until(is_healthy)
