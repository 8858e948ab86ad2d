"""Cuts many clients off from their member concurrently, and prints what they lose. The argument is the seed.

This program runs in the network namespace of a Machine. Each case reaches the member at loopback addresses of its own.
"""

import asyncio
import contextlib
import itertools
import logging
import sys
from random import Random

from kvstore.catalog.instance import Instance
from kvstore.client import Client
from kvstore.services.readiness.registration import Registration
from tools.launcher.waiting import until

DURATION_S = 12
# The network loses all packets, or only the responses, or the sender's own firewall drops them.
RULES = """table ip outage {
    set network { type ipv4_addr; flags timeout; }
    set responses { type ipv4_addr; flags timeout; }
    set firewall { type ipv4_addr; flags timeout; }
    chain incoming {
        type filter hook input priority 0; ip daddr @network drop; ip saddr @network drop; ip saddr @responses drop;
    }
    chain outgoing { type filter hook output priority 0; ip daddr @firewall drop; }
}"""


async def nft(command):
    process = await asyncio.create_subprocess_exec("nft", command)
    assert await process.wait() == 0


async def run_case(observer, random, number, fault, ttl_s, endpoint_count, grace_ms):
    addresses = [f"127.1.{number}.{last + 1}" for last in range(endpoint_count)]
    endpoints = [f"{address}:2379" for address in addresses]
    await asyncio.sleep(random.uniform(0, 2))
    async with contextlib.AsyncExitStack() as stack:
        enter = stack.enter_async_context
        clients = [await enter(Client(endpoints, shuffle=False)) for _ in range(3)]
        lease = await enter(clients[0].lease(ttl_s))
        await asyncio.sleep(ttl_s / 6)  # The lock is renewed in the opposite phase.
        lock = await enter(clients[1].lock(f"lock{number}", ttl_s=ttl_s))
        instance = Instance("web", str(number), "127.0.0.1:80")
        registration = Registration(clients[2], 1000 * ttl_s, grace_ms=grace_ms)
        registration.want(instance)
        task = asyncio.create_task(registration.run())
        stack.push_async_callback(asyncio.wait, [task])
        stack.callback(task.cancel)
        await until(lambda: registration.announced, "the announcement")
        before = (await observer.get(instance.key)).kvs
        for _ in range(round(DURATION_S / ttl_s / 1.2)):
            await asyncio.sleep(random.uniform(0, ttl_s / 3))
            length_ms = round(1000 * ttl_s * min(random.uniform(0.2, 0.6), 0.4))
            # The kernel ends the outage, so a loaded host does not prolong it.
            elements = ", ".join(f"{address} timeout {length_ms}ms" for address in addresses)
            await nft(f"add element ip outage {fault} {{ {elements} }}")
            await asyncio.sleep(ttl_s)
        after = (await observer.get(instance.key)).kvs
        for name, is_lost in {
            "instance": after != before,
            "lease": lease.is_lost,
            "lock": lock.is_lost,
        }.items():
            if is_lost:
                print(f"lost the {name}: {fault=} {ttl_s=} {endpoint_count=} {grace_ms=}")


async def main(seed):
    await nft(RULES)
    cases = itertools.product(("network", "responses", "firewall"), (2, 3, 5, 10), (1, 3), (100, 500))
    async with Client("127.0.0.1:2379") as observer, asyncio.TaskGroup() as group:
        for number, case in enumerate(cases):
            group.create_task(run_case(observer, Random(f"{seed}/{number}"), number, *case))


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    asyncio.run(main(sys.argv[1]))
