"""Runs docker, and waits for containers to be announced."""

import asyncio

from kvstore.catalog.instance import decode, prefix
from kvstore.client import Client
from tools.launcher.waiting import until

WAIT_S = 30.0


async def announced(env):
    """Returns the state of each announced instance by its address."""
    async with Client(env.endpoint) as client:
        response = await client.get(prefix(env.service), prefix=True)
    instances = [decode(kv.key, kv.value) for kv in response.kvs]
    return {instance.address: instance.state.value for instance in instances}


async def until_announced(env, **states):
    """Waits until exactly these instances are announced. `p8080="ready"` stands for 127.0.0.1:8080."""
    expected = {f"127.0.0.1:{name.removeprefix('p')}": state for name, state in states.items()}

    async def matches():
        return await announced(env) == expected

    await until(matches, f"the store to hold {expected}", WAIT_S)


async def docker(engine, *words):
    """Runs a docker command without blocking the event loop, and returns its output."""
    return await asyncio.to_thread(engine.docker, *words)
