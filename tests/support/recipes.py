"""Waits for the queue of a lock or an election."""

import asyncio


async def until_queued(client, prefix, count):
    """Waits until at least `count` clients are queued under the prefix."""
    while (await client.get(prefix, prefix=True, count_only=True)).count < count:  # noqa: ASYNC110
        await asyncio.sleep(0.005)
