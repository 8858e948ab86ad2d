"""The case `new-sites`: routes 1,000 new names at once, while a visitor keeps requesting an existing site.

The times run from announcing the routes to a response with a valid certificate. A name is requested as soon as its
certificate is in the store, because polling all names would take the CPU from the proxy. Every request has its own
connection. The case runs with Pebble in namespaces without a route to another host, and needs root.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import ssl
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from aiohttp import web

from benchmarks.cases.routed.container import IDLE_S
from benchmarks.cases.routed.proxies import measured_kvctl
from benchmarks.cases.routed.ready import GROUP, HOST
from benchmarks.harness.bench import Bench
from benchmarks.reports.figures import KVSTORE, Figure
from kvstore.client import Client
from kvstore.discovery import announce
from kvstore.services.certificates.records import ROOT
from tools.launcher.cluster import running_cluster
from tools.launcher.hosts import OWN_NAMESPACES, run_shell
from tools.launcher.pebble import Pebble, running_pebble
from tools.launcher.process import ProgramFailed, Programs
from tools.launcher.routing import http_server
from tools.launcher.waiting import until

SITES, QUICK_SITES = 1000, 30
SITES_PER_SERVICE = 10
VISIT_INTERVAL_S = 0.05
REQUEST_TIMEOUT_S = 5.0
RUN_TIMEOUT_S = 1200.0
ROWS = (
    ("first site served (target: 5 s)", "s"),
    ("last site served", "s"),
    ("requests to an existing site", "requests"),
    ("failed requests among them (target: 0)", "requests"),
    ("slowest request among them", "ms"),
)


async def is_served(host: str, trust: ssl.SSLContext) -> bool:
    try:
        async with asyncio.timeout(REQUEST_TIMEOUT_S):
            reader, writer = await asyncio.open_connection("127.0.0.1", 443, ssl=trust, server_hostname=host)
            with contextlib.closing(writer):
                writer.write(f"GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode())
                return (await reader.read()).startswith(b"HTTP/1.1 200")
    except OSError:
        return False


async def visit(trust: ssl.SSLContext, until_done: asyncio.Task) -> list[float]:
    """Requests the existing site. Returns the numbers of requests and failures, and the longest time in ms."""
    times_ms, failures = [], 0
    while not until_done.done():
        started_at = time.monotonic()
        failures += not await is_served(HOST, trust)
        times_ms.append(1e3 * (time.monotonic() - started_at))
        await asyncio.sleep(VISIT_INTERVAL_S)
    return [len(times_ms), failures, max(times_ms)]


async def arrivals(client: Client, names: list[str], trust: ssl.SSLContext) -> list[float]:
    """Returns the seconds until the first and the last of the names were served."""
    started_at, waiting, times_s = time.monotonic(), set(names), []
    async with client.watch(f"{ROOT}issued/", prefix=True, start_revision=1) as watch:
        async for batch in watch:
            for name in waiting & {event.kv.key.decode().split("/")[-2] for event in batch.events}:
                await until(lambda name=name: is_served(name, trust), name, 60)
                times_s.append(time.monotonic() - started_at)
                waiting.remove(name)
                if len(times_s) % 100 == 0:
                    print(f"{len(times_s)} sites after {times_s[-1]:.0f} s", file=sys.stderr)
            if not waiting:
                break
    return [times_s[0], times_s[-1]]


async def run(count: int, endpoint: str, pebble: Pebble, folder: str) -> list[float]:
    """Returns a value for each of ROWS. Raises TimeoutError."""

    async def respond(_: web.BaseRequest) -> web.Response:
        return web.Response(text="hello")

    names, trust = [f"site{number}.example" for number in range(count)], pebble.client_context()
    async with (
        Client(endpoint) as client,
        http_server(respond) as address,
        Programs() as programs,
        contextlib.AsyncExitStack() as services,
    ):

        async def add_service(routes: list[str]) -> None:
            await services.enter_async_context(
                announce(routes[0], address=address, routes=routes, endpoints=client)
            )

        command = [*measured_kvctl(), "route", "builtin", f"--state-dir={folder}/proxy", *pebble.flags]
        proxy = await programs.start("proxy", command, {"KVCTL_ENDPOINTS": endpoint})
        await add_service([HOST])
        await until(lambda: is_served(HOST, trust), proxy.tail, 60)
        await asyncio.sleep(IDLE_S)  # The new sites must also wait for the ACME worker to start.
        async with asyncio.timeout(RUN_TIMEOUT_S), asyncio.TaskGroup() as group:
            served = group.create_task(arrivals(client, names, trust))
            visits = group.create_task(visit(trust, served))
            for first in range(0, count, SITES_PER_SERVICE):
                group.create_task(add_service(names[first : first + SITES_PER_SERVICE]))
        return served.result() + visits.result()


def main(count: int) -> None:
    """Prints the results of one run as JSON. measure() has created the namespaces."""
    with tempfile.TemporaryDirectory(prefix="kvb-") as folder:
        # The proxy checks whether a name reaches it, so the names must resolve for the proxy as they do for Pebble.
        names = ["localhost", HOST, *(f"site{number}.example" for number in range(count))]
        Path(folder, "hosts").write_text("".join(f"127.0.0.1 {name}\n" for name in names))
        run_shell(f"ip link set lo up; mount --bind {folder}/hosts /etc/hosts")
        with running_cluster() as cluster, running_pebble(Path(folder), 80) as pebble:
            print(json.dumps(asyncio.run(run(count, cluster.endpoints[0], pebble, folder))))


async def measure(bench: Bench) -> list[Figure]:
    """Runs the case, and returns its figures. Raises ProgramFailed."""
    count, runs = bench.size(SITES, QUICK_SITES), []
    for _ in bench.alternate(servers=(KVSTORE,)):
        command = [*OWN_NAMESPACES, sys.executable, "-m", __name__, str(count)]
        process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE)
        output, _ = await process.communicate()
        if process.returncode:
            raise ProgramFailed("the case failed with the error above; it needs root")
        runs.append(json.loads(output))
    # Requests are added up, because a median would hide a run with failures.
    return [
        Figure(
            GROUP,
            f"{count:,} new sites: {title}",
            unit,
            {KVSTORE: [sum(values)] if unit == "requests" else values},
        )
        for (title, unit), *values in zip(ROWS, *runs, strict=True)
    ]


if __name__ == "__main__":
    if os.getpid() != 1:
        sys.exit("this module needs its own namespaces: run `python -m benchmarks new-sites`")
    main(int(sys.argv[1]))
