"""The training load for profile-guided optimization (`make compiled`): three members, a proxy, and frequent operations.

gcc records how often each branch is taken (-fprofile-generate), and then places the code of frequent operations
together (-fprofile-use). That helps single puts most, because members handle them with cold CPU caches.
"""

import asyncio
import os
import sys
import tempfile
from pathlib import Path

from benchmarks.cases.watches.watchers import Watcher, expected_events, running, start_all, verify
from benchmarks.cases.watches.writer import writer_for
from benchmarks.proxy_training import train_proxy
from kvstore import log
from kvstore.catalog.instance import Instance
from kvstore.client import Client, Compare, Op
from kvstore.member.settings import config
from kvstore.services.readiness.registration import Registration
from tools.launcher.cluster import new_cluster
from tools.launcher.process import Programs

SEQUENTIAL_CALLS, CONCURRENT_CALLS, CLIENTS, INSTANCES = 2_000, 12_000, 64, 200
WATCHERS, WATCHED_WRITES = 300, 100
TRAINING_S_MAX = 900.0
TIMEOUT_S = 60
"""The timeout of every call and the TTL of every lease. It is long because the training, normally half a minute,
takes minutes on a busy host."""


def member(arguments):
    """Runs a member that returns on SIGTERM. The `kvstore` command dies of the signal, and would write no profile."""
    from kvstore.backup.etcd_directory import open_beside
    from kvstore.member.server.member import run

    settings = config.load(arguments, os.environ)
    log.configure(settings.log_level, settings.log_format)
    run(settings, open_beside)
    log.close()
    return 0


async def train():
    with tempfile.TemporaryDirectory(prefix="kvstore-training-") as name:
        folder = Path(name)
        program = folder / "member"
        program.write_text(f'#!/bin/sh\nexec {sys.executable} -m benchmarks.training "$@"\n')
        program.chmod(0o700)
        async with asyncio.timeout(TRAINING_S_MAX), Programs() as programs:
            cluster = await new_cluster(folder, server=str(program)).start(programs, TIMEOUT_S)
            async with Client(cluster.endpoints, timeout_s=TIMEOUT_S) as client:
                await client.prefer_leader()
                await load(client)
            await fan_out(cluster.endpoints)
            await train_proxy(folder, programs, cluster.endpoints, TIMEOUT_S)


async def load(client):
    event_count = 0

    async def watch():
        nonlocal event_count
        async for batch in client.watch("load/", prefix=True):
            event_count += len(batch.events)

    async def work(number, calls):
        for call in range(calls):
            key = f"load/{(number * calls + call) % 2_000:05}"
            if call % 10 < 6:
                await client.put(key, "v" * 256)
            elif call % 10 == 6:
                await client.txn([Compare.version(key) > 0], [Op.put(key, "w")], [Op.get(key)])
            elif call % 10 == 7:
                await client.delete(key)
            else:
                await client.get(key, serializable=call % 20 == 8)

    async def announce(number):
        announced = asyncio.Event()
        registration = Registration(
            client, TIMEOUT_S * 1000, on_lease=lambda lease_id, instance: announced.set()
        )
        registration.want(Instance("web", f"web-{number}", f"10.0.0.{number}:80"))
        registration_task = asyncio.create_task(registration.run())
        await announced.wait()
        registration_task.cancel()
        await asyncio.wait([registration_task])

    watching = [asyncio.create_task(watch()) for _ in range(8)]
    async with client.lease(TIMEOUT_S) as lease:
        for call in range(SEQUENTIAL_CALLS):
            await client.put(f"alone/{call % 100}", "v" * 256, lease=lease.id if call % 10 == 0 else 0)
        await asyncio.gather(*(work(number, CONCURRENT_CALLS // CLIENTS) for number in range(CLIENTS)))
        for number in range(INSTANCES):
            await announce(number)
        for _ in range(100):
            result = await client.get("load/", prefix=True)
        await client.compact(result.revision)
    for task in watching:
        task.cancel()
    await asyncio.gather(*watching, return_exceptions=True)
    print(
        f"trained with {SEQUENTIAL_CALLS + CONCURRENT_CALLS} calls, {INSTANCES} instances, {event_count} events"
    )


async def fan_out(endpoints):
    """Sends events to watchers that each have a connection, and lets the watchers resume from the history."""
    keys = [b"fan-out/%02d" % number for number in range(WATCHED_WRITES)]
    watchers = [Watcher(b"fan-out/", is_prefix=True) for _ in range(WATCHERS - len(keys))]
    watchers += map(Watcher, keys)
    async with writer_for(endpoints) as writer:
        for _ in range(3):
            with running(watchers):
                await start_all(watchers, endpoints)
                for key in keys:
                    await writer.put(key)
                await verify(expected_events(watchers, writer))
            await writer.put_atomically(keys)  # which the watchers miss


if __name__ == "__main__":
    sys.exit(member(sys.argv[1:]) if len(sys.argv) > 1 else asyncio.run(train()))
