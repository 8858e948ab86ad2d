"""When a server fails, the client retries reads at another endpoint, and retries writes only when that is safe. A watch
resumes at another member without losing or repeating events."""

import asyncio
import time

import pytest

from kvstore.client import Client, errors
from tools.launcher.cluster import QUICK_ELECTIONS
from tools.launcher.ports import free_ports
from tools.launcher.waiting import until

CLUSTER = {"size": 3, "flags": QUICK_ELECTIONS}
pytestmark = pytest.mark.usefixtures("restored")

TIMEOUT_S = 30.0


@pytest.mark.slow
async def test_leader_is_preferred(cluster):
    unreachable = f"127.0.0.1:{free_ports(1)[0]}"
    async with Client([unreachable, *cluster.endpoints], shuffle=False) as client:
        await client.get("a")  # waits for a leader
        await client.prefer_leader(timeout_s=TIMEOUT_S)
        status = await client.status()
        assert status.leader == status.member_id
    async with Client([unreachable, unreachable.replace("127.0.0.1", "localhost")], shuffle=False) as client:
        await client.prefer_leader()
        assert client.caller.choice.pinned.name == unreachable, (
            "the endpoint changed although no member responded"
        )


@pytest.mark.parametrize(("fault", "timeout_s"), [("dies", 20.0), ("hangs", 2.0)])
async def test_a_member_fails_during_calls(cluster, fault, timeout_s):
    """The read is retried at another member. The write has already been sent, so its outcome is unknown and it is not
    retried."""
    async with Client(cluster.endpoints, shuffle=False, timeout_s=timeout_s) as client:
        await client.put("a", "1")
        for endpoint in cluster.endpoints[1:]:  # waits for the other members to apply the write
            async with Client(endpoint) as other:
                version = (await other.get("a")).kvs[0].version
        cluster.members[0].pause()
        write_task = asyncio.create_task(client.put("a", "2"))
        read_task = asyncio.create_task(client.get("a", serializable=True))
        await asyncio.sleep(0.05)
        if fault == "dies":
            cluster.members[0].kill()
        assert (await read_task).kvs[0].value == b"1"
        with pytest.raises(errors.OutcomeUnknown) as raised:
            await write_task
        assert not raised.value.definite
        await client.get("a")  # This read fails over to another member, and waits for a leader.
        await client.put("a", "3")
        assert (await client.get("a")).kvs[0].version == version + 1
        assert client.caller.choice.pinned.name != cluster.endpoints[0]


@pytest.mark.slow
async def test_without_a_quorum_writes_fail_and_serializable_reads_succeed(cluster):
    async with Client(cluster.endpoints[0], timeout_s=1) as client:
        await client.put("a", "1")
        for member in cluster.members[1:]:
            member.kill()
        assert (await client.get("a", serializable=True)).count == 1
        with pytest.raises((errors.NoLeader, errors.OutcomeUnknown)):
            await client.put("a", "2")
        # Once the member knows that it has no leader, it rejects the write before proposing it.
        deadline = time.monotonic() + 5
        while True:
            with pytest.raises((errors.NoLeader, errors.OutcomeUnknown, errors.RequestTimeout)) as raised:
                await client.put("a", "3")
            if raised.type is errors.NoLeader or time.monotonic() > deadline:
                break
        assert raised.value.definite


@pytest.mark.slow
async def test_a_watch_leaves_a_member_without_a_leader(cluster):
    """The member that serves the watch loses its quorum while the connection stays open. Because of require_leader, the
    watch moves to another member."""
    async with (
        asyncio.timeout(25),
        Client(cluster.endpoints, shuffle=False) as client,
        client.watch("a", progress_notify=False) as watch,
    ):
        await watch.created()
        for member in cluster.members[1:]:
            member.pause()
        next_batch = asyncio.ensure_future(anext(watch))
        clock = asyncio.get_running_loop().time
        await until(lambda: client.caller.choice.order(clock())[0].name != cluster.endpoints[0])
        for member in cluster.members[1:]:
            member.resume()
        async with Client(cluster.endpoints[1]) as other:
            put = await other.put("a", "1")
        assert (await next_batch).events[0].kv.mod_revision == put.revision


@pytest.mark.slow
async def test_a_watch_fails_if_its_resume_revision_was_compacted(cluster):
    async with Client(cluster.endpoints[0], timeout_s=20) as client, asyncio.timeout(25):
        watch = client.watch("a", progress_notify=False)
        await watch.created()
        cluster.members[0].kill()
        for member in cluster.members[1:]:
            await asyncio.to_thread(member.wait_ready)
        async with Client(cluster.endpoints[1:]) as other:
            for _ in range(3):
                last_revision = (await other.put("a", "x")).revision
            await other.compact(last_revision, physical=True)
        # This call blocks the event loop. Otherwise the watch could resume before the member applies the compaction.
        cluster.members[0].serve()
        with pytest.raises(errors.Compacted) as raised:
            while True:
                await anext(watch)
        assert raised.value.compact_revision == last_revision
