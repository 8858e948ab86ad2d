"""`kvctl drain --host` drains the instances of one host, and leaves all other drains alone."""

import asyncio

import pytest

from kvstore.catalog.instance import Instance, State, encode, prefix
from kvstore.client import Client
from kvstore.services.readiness.stored import load
from tests.support.programs import run_kvctl

STORES = ("kvstore",)


async def drain(env, *words):
    status, out, err = await asyncio.to_thread(run_kvctl, [f"--endpoints={env.endpoint}", "drain", *words])
    return status, (out + err).decode()


@pytest.mark.slow
async def test_host_stays_drained_across_a_reboot_and_other_drains_survive_the_undo(env):
    host = f"host-of-{env.service}"
    # More instances than one transaction holds.
    own = [Instance(env.service, f"i{number}", "10.0.0.1:80", host=host) for number in range(130)]
    elsewhere = Instance(env.service, "elsewhere", "10.0.0.2:80", host=f"{host}2")
    async with Client(env.endpoint) as client:

        async def announce(instances):
            await asyncio.gather(*(client.put(one.key, encode(one)) for one in instances))

        async def ids(state):
            return {one.id for _, one in (await load(client, prefix(env.service)))[0] if one.state is state}

        await announce([*own, elsewhere])
        assert (await drain(env, f"{env.service}/i0"))[0] == 0
        for _ in range(2):
            status, output = await drain(env, "--host", host)
            assert status == 0 and "/i0: keeps its own drain" in output and "/i1: draining" in output
        assert (await drain(env, f"{env.service}/i1"))[0] == 0
        await asyncio.gather(*(client.delete(one.key) for one in own))
        await announce(own[:100])
        assert await ids(State.READY) == {"elsewhere"}

        for _ in range(2):
            assert (await drain(env, "--host", host, "--undo"))[0] == 0
        await announce(own[100:])
        assert await ids(State.DRAINING) == {"i0", "i1"}


@pytest.mark.slow
async def test_timed_drain_of_a_host_has_a_lease_and_a_wrong_name_is_rejected(env):
    instance = Instance(env.service, "a", "10.0.0.1:80", host=f"host-of-{env.service}")
    async with Client(env.endpoint) as client:
        await client.put(instance.key, encode(instance))
        status, output = await drain(env, "--host", "misspelled")
        assert status == 1 and instance.host in output
        for words in ([], ["a", "--host", instance.host]):
            assert "either an instance or --host" in (await drain(env, *words))[1]
        assert await drain(env, "--host", instance.host, "--for=1m") == (
            0,
            f"{env.service}/a: draining for 60s\n",
        )
        assert (await client.get(instance.key + b"/drain")).kvs[0].lease
