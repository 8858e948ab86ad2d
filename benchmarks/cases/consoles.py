"""Measures the CPU time that open consoles cost a member while no service changes.

    python -m benchmarks.cases.consoles [--consoles 50] [--seconds 30]

Starts three members with the services of the sample shop. Each simulated console opens the same streams to one member
as the real page does: the overview, and a watch of all services. Prints that member's CPU usage without and with the
consoles, in percent of one core.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from base64 import b64encode
from contextlib import AsyncExitStack
from random import Random

import aiohttp

from benchmarks.cases.cpu import cpu_s
from kvstore.shared.instance import ROOT
from tools import sample_shop
from tools.launcher.cluster import running_cluster

SETTLE_S = 8.0  # the pause after the start, and again after the consoles have connected


async def cpu_percent(member, seconds):
    """Returns the member's CPU usage during the next `seconds`, in percent of one core."""
    before, began = cpu_s(member.process.pid), time.monotonic()
    await asyncio.sleep(seconds)
    return 100 * (cpu_s(member.process.pid) - before) / (time.monotonic() - began)


async def measure(member, consoles, seconds):
    """Returns the member's CPU usage in percent, first without consoles and then with them."""
    await asyncio.sleep(SETTLE_S)
    idle_percent = await cpu_percent(member, seconds)
    async with AsyncExitStack() as stack:
        session = await stack.enter_async_context(
            aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0))
        )
        message_counts = [0] * consoles

        async def listen(socket, console):
            async for _ in socket:
                message_counts[console] += 1

        start, end = (b64encode(key.encode()).decode() for key in (ROOT, ROOT[:-1] + "0"))
        watch = {"key": start, "range_end": end, "start_revision": 1}
        tasks = []
        for console in range(consoles):
            for path, request in (("overview/watch", {}), ("watch", {"create_request": watch})):
                url = f"http://{member.endpoint}/v3/{path}"
                socket = await stack.enter_async_context(session.ws_connect(url))
                await socket.send_json(request)
                tasks.append(asyncio.create_task(listen(socket, console)))
        await asyncio.sleep(SETTLE_S)
        before = list(message_counts)
        open_percent = await cpu_percent(member, seconds)
        assert all(current > previous for current, previous in zip(message_counts, before)), (
            "a console stopped receiving updates"
        )
        for task in tasks:
            task.cancel()
    return idle_percent, open_percent


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--consoles", type=int, default=50)
    parser.add_argument("--seconds", type=float, default=30.0)
    options = parser.parse_args()
    with running_cluster(size=3) as cluster:
        cluster.members[0].calls.put_all(sample_shop.instances(Random(1)))
        idle_percent, open_percent = asyncio.run(
            measure(cluster.members[0], options.consoles, options.seconds)
        )
    print(
        f"without a console {idle_percent:.2f} % of a core, with {options.consoles} open {open_percent:.2f} %"
    )


if __name__ == "__main__":
    main()
