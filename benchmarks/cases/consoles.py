"""python -m benchmarks.cases.consoles [--consoles 50] [--seconds 30]: what open consoles cost a member at rest.

Starts three members with the services of a shop, and opens to one of them the streams that a page holds: the overview,
and the watch of all services. Prints the processor time that this member uses meanwhile, and without any console, as a
share of one core. At rest means that no service changes.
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

SETTLE_S = 8.0  # after the start, and after the pages are loaded


async def share(member, seconds):
    """Percent of one core."""
    before, began = cpu_s(member.process.pid), time.monotonic()
    await asyncio.sleep(seconds)
    return 100 * (cpu_s(member.process.pid) - before) / (time.monotonic() - began)


async def measure(member, consoles, seconds):
    """(percent without a console, percent with them)."""
    await asyncio.sleep(SETTLE_S)
    alone = await share(member, seconds)
    async with AsyncExitStack() as stack:
        session = await stack.enter_async_context(
            aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0))
        )
        heard = [0] * consoles

        async def listen(socket, console):
            async for _ in socket:
                heard[console] += 1

        start, end = (b64encode(each.encode()).decode() for each in (ROOT, ROOT[:-1] + "0"))
        watch = {"key": start, "range_end": end, "start_revision": 1}
        tasks = []
        for console in range(consoles):
            for path, request in (("overview/watch", {}), ("watch", {"create_request": watch})):
                url = f"http://{member.endpoint}/v3/{path}"
                socket = await stack.enter_async_context(session.ws_connect(url))
                await socket.send_json(request)
                tasks.append(asyncio.create_task(listen(socket, console)))
        await asyncio.sleep(SETTLE_S)
        before = list(heard)
        watched = await share(member, seconds)
        assert all(now > then for now, then in zip(heard, before)), "every console goes on being told"
        for task in tasks:
            task.cancel()
    return alone, watched


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--consoles", type=int, default=50)
    parser.add_argument("--seconds", type=float, default=30.0)
    options = parser.parse_args()
    with running_cluster(size=3) as cluster:
        cluster.members[0].calls.put_all(sample_shop.instances(Random(1)))
        alone, watched = asyncio.run(measure(cluster.members[0], options.consoles, options.seconds))
    print(f"without a console {alone:.2f} % of a core, with {options.consoles} open {watched:.2f} %")


if __name__ == "__main__":
    main()
