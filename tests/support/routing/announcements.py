"""Reads the announced instances from the store."""

from kvstore.catalog.instance import decode, prefix
from kvstore.client import Client
from tools.launcher.waiting import until


async def stored(env):
    """Returns the instances of the environment's service by ID."""
    async with Client(env.endpoint) as client:
        response = await client.get(prefix(env.service), prefix=True)
    instances = [decode(kv.key, kv.value) for kv in response.kvs]
    return {instance.id: instance for instance in instances}


async def until_stored(env, *names, timeout_s=10.0):
    """Waits until exactly these instances are stored as serving."""

    async def matches():
        return {name for name, instance in (await stored(env)).items() if instance.is_serving} == set(names)

    await until(matches, f"the store to hold {names}", timeout_s)
