"""Producers and consumers run while members and consumers are killed and frozen. No value may be lost or committed
twice. The seed determines the faults, but not their timing relative to the requests."""

import asyncio
import contextlib
import random
import signal
import subprocess
import sys

import pytest

from kvstore.client import Client, ClientError, OutcomeUnknown
from tools.launcher.waiting import until

CLUSTER = {"size": 3}

CONSUMER = """
import contextlib, sys, time
from kvstore.client import ClientError, Op
from kvstore.client.sync import Client
client = Client(sys.argv[1], timeout_s=2)
while True:
    with contextlib.suppress(ClientError), client.queue("jobs").claim(ttl_s=2, max_attempts=15) as job:
        time.sleep(0.03)
        job.commit([], [Op.put(b"results/" + job.value, str(job.attempt))])
"""


class Scenario:
    def __init__(self, cluster, client, rng):
        self.cluster, self.client, self.rng = cluster, client, rng
        self.consumers = []
        self.added, self.unknown, self.received = set(), set(), []

    def start_consumer(self):
        command = [sys.executable, "-c", CONSUMER, ",".join(self.cluster.endpoints)]
        self.consumers.append(subprocess.Popen(command, stderr=subprocess.DEVNULL))

    def close(self):
        for consumer in self.consumers:
            consumer.kill()
            consumer.wait()

    async def produce(self, name, done):
        for number in range(1 << 30):
            if done.is_set():
                return
            try:
                await self.client.queue("jobs").put(value := f"{name}{number}")
                self.added.add(value)
            except OutcomeUnknown:
                self.unknown.add(value)
            except ClientError:
                pass
            await asyncio.sleep(0.05)

    async def consume_with_get(self):
        while True:
            with contextlib.suppress(ClientError):
                self.received.append((await self.client.queue("jobs").get()).decode())
            await asyncio.sleep(0.1)

    async def count(self, prefix):
        with contextlib.suppress(ClientError):
            return (await self.client.get(prefix, prefix=True, count_only=True)).count
        return -1

    async def progress(self):
        async def has_grown():
            return await self.count("results/") > before + 3

        before = await self.count("results/")
        await until(has_grown, "consumers commit values", 60)

    async def kill_member(self):
        # A killed member of etcd 3.5.1 can diverge from the others (etcd-io/etcd#13766).
        await self.fail_member("kill" if self.cluster.members[0].is_kvstore else "stop", "revive")

    async def freeze_member(self):
        await self.fail_member("pause", "resume")

    async def fail_member(self, fault, cure):
        leader = await asyncio.to_thread(self.cluster.leader)
        victim = self.rng.choice([leader, self.rng.choice(self.cluster.members)])
        await asyncio.to_thread(getattr(victim, fault))
        await self.progress()
        await asyncio.to_thread(getattr(victim, cure))
        await asyncio.to_thread(victim.wait_ready)

    async def kill_consumer(self):
        victim = self.consumers.pop(self.rng.randrange(len(self.consumers)))
        victim.kill()
        victim.wait()
        self.start_consumer()

    async def freeze_consumer(self):
        """The consumer stays frozen until its lease has ended, so that it wakes up with a stale claim."""
        victim = self.rng.choice(self.consumers)
        victim.send_signal(signal.SIGSTOP)
        lease = await self.client.lease_grant(3)

        async def has_expired():
            return (await self.client.lease_time_to_live(lease.id)).ttl_s < 0

        await until(has_expired, "a longer lease than the consumer's has expired", 60)
        victim.send_signal(signal.SIGCONT)

    async def unfinished(self):
        keys = [kv.key for kv in (await self.client.get("", prefix=True, keys_only=True)).kvs]
        return sum(key.startswith((b"jobs/", b"__jobs/claimed/")) for key in keys)

    async def drain(self):
        """Waits as long as the consumers make progress. On a busy host, the faults leave a long backlog."""

        async def has_shrunk():
            return await self.unfinished() < left

        while left := await self.unfinished():
            await until(has_shrunk, f"fewer than {left} values wait or are claimed", 60)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "rounds"), [(0, 1), *(pytest.param(seed, 3, marks=pytest.mark.deep) for seed in (1, 2))]
)
async def test_no_value_is_lost_or_committed_twice(cluster, client, restored, seed, rounds):
    rng, done = random.Random(seed), asyncio.Event()
    with contextlib.closing(Scenario(cluster, Client(cluster.endpoints, timeout_s=3), rng)) as run:
        faults = [run.kill_member, run.freeze_member, run.kill_consumer, run.freeze_consumer] * rounds
        rng.shuffle(faults)
        for _ in range(2):
            run.start_consumer()
        async with run.client, asyncio.TaskGroup() as tasks:
            producers = [tasks.create_task(run.produce(name, done)) for name in "ab"]
            getter = tasks.create_task(run.consume_with_get())
            for fault in faults:
                await run.progress()
                await fault()
            getter.cancel()
            done.set()
            await asyncio.wait([getter, *producers])
            await run.drain()

            async def is_complete():  # The canceled get() may still be putting its value back.
                committed = {key.removeprefix("results/") for key in await run.client.values("results/")}
                return run.added <= {*committed, *run.received} and not await run.unfinished()

            await until(is_complete, "every value is delivered", 60)
            results = (await run.client.get("results/", prefix=True)).kvs
    assert {kv.version for kv in results} == {1}, "a value was committed twice"
    delivered = [kv.key.decode().removeprefix("results/") for kv in results] + run.received
    assert len(delivered) == len(set(delivered)), "get() returned a value that was also delivered elsewhere"
    assert set(delivered) <= run.added | run.unknown, "a put() that failed took effect"
