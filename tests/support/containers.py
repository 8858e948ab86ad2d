"""Runs docker, and waits for containers to be announced."""

import asyncio

from kvstore.client import Client
from kvstore.shared.instance import decode, prefix
from tests.support.waiting import until

WAIT_S = 30.0


async def announced(env):
    """State by address."""
    async with Client(env.endpoint) as client:
        found = await client.get(prefix(env.service), prefix=True)
    instances = [decode(kv.key, kv.value) for kv in found.kvs]
    return {instance.address: instance.state.value for instance in instances}


async def until_announced(env, **states):
    """states: by address, with _ for its colon."""
    expected = {f"127.0.0.1:{name.removeprefix('p')}": state for name, state in states.items()}

    async def holds():
        return await announced(env) == expected

    await until(holds, f"the store holds {expected}", WAIT_S)


async def docker(engine, *words):
    return await asyncio.to_thread(engine.docker, *words)
