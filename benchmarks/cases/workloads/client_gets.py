"""Prints the gets per second of one client library on asyncio's default event loop. Each library has its own Python
environment, so this script imports nothing else. Arguments: LIBRARY HOST:PORT TASKS SECONDS."""

import asyncio
import contextlib
import sys
import time

KEY, VALUE = b"client/key", b"v" * 256
WARM_UP_S = 0.3


async def connect(stack, library, endpoint):
    """Returns a client, and a function that extracts the value from the result of its get()."""
    if library == "kvstore":
        from kvstore.client import Client

        return await stack.enter_async_context(Client(endpoint)), lambda result: result.kvs[0].value
    if library == "aetcd":
        from aetcd import Client

        host, port = endpoint.split(":")
        return await stack.enter_async_context(Client(host, int(port))), lambda result: result.value
    from etcd_client import Client

    return await stack.enter_async_context(Client([f"http://{endpoint}"]).connect()), bytes


async def main(library, endpoint, tasks, seconds):
    async def get_until(deadline):
        count = 0
        while time.perf_counter() < deadline:
            assert value_of(await client.get(KEY)) == VALUE
            count += 1
        return count

    async with contextlib.AsyncExitStack() as stack:
        client, value_of = await connect(stack, library, endpoint)
        await client.put(KEY, VALUE)
        for duration in (WARM_UP_S, float(seconds)):
            began = time.perf_counter()
            counts = await asyncio.gather(*(get_until(began + duration) for _ in range(int(tasks))))
        print(sum(counts) / (time.perf_counter() - began))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
