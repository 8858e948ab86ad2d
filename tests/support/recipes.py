"""Waits for the queue of a lock or an election."""

import asyncio


async def waiting(client, prefix, count):
    """Waits until this many clients queue below the prefix."""
    while (await client.get(prefix, prefix=True, count_only=True)).count < count:  # noqa: ASYNC110
        await asyncio.sleep(0.005)
