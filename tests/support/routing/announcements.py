"""Reads the instances that are stored."""

from kvstore.client import Client
from kvstore.shared.instance import decode, prefix
from tests.support.waiting import until


async def stored(env):
    async with Client(env.endpoint) as client:
        found = await client.get(prefix(env.service), prefix=True)
    instances = [decode(kv.key, kv.value) for kv in found.kvs]
    return {instance.id: instance for instance in instances}


async def until_stored(env, *names, timeout_s=10.0):
    """Waits until the store has these instances with traffic, and no others."""

    async def holds():
        return {name for name, one in (await stored(env)).items() if one.is_serving} == set(names)

    await until(holds, f"the store holds {names}", timeout_s)
