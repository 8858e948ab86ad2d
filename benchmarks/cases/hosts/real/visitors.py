"""The application behind the sites, and the requests that show whether the proxies and the store keep serving."""

import asyncio
import contextlib
import itertools

from benchmarks.cases.hosts.real.host import POLL_S
from kvstore.client import ClientError

SERVICE, PAGE = "shop", b"served by the shop"
TIMEOUT_S = 20
"""The seconds after which a request has failed. It may wait for a proxy that starts on the shared cores."""
VISIT_S = 4.0
"""The seconds between two requests to one proxy, so that each host has the same load in a fleet of any size."""


async def application(reader, writer):
    with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, asyncio.CancelledError):
        while await reader.readuntil(b"\r\n\r\n"):
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(PAGE), PAGE))


async def visit(host, service=SERVICE):
    """Requests a service's page from a host's proxy. Returns what has gone wrong, or ""."""
    try:
        async with asyncio.timeout(TIMEOUT_S):
            reader, writer = await asyncio.open_connection(host.address, 80)
            with contextlib.closing(writer):
                writer.write(f"GET / HTTP/1.0\r\nHost: {service}.example\r\n\r\n".encode())
                response = await reader.read()
    except OSError as error:
        return f"{host.name}: {error!r}"
    return "" if response.endswith(PAGE) else f"{host.name}: {response[:40]!r}"


async def until_serving(host, service=SERVICE):
    while await visit(host, service):  # noqa: ASYNC110 - a proxy signals no event
        await asyncio.sleep(POLL_S)


@contextlib.asynccontextmanager
async def traffic(fleet):
    """Sends requests to all proxies and to the store during the block, and adds their outcomes to the fleet's."""

    async def visit_once(host):
        fleet.outcomes.append(await visit(host))

    async def read_once():
        try:
            await fleet.client.get("any key")
            fleet.outcomes.append("")
        except ClientError as error:
            fleet.outcomes.append(f"the store: {error}")

    async def send():
        for host in itertools.cycle(fleet.hosts):
            group.create_task(visit_once(host))
            if host in fleet.members:
                group.create_task(read_once())
            await asyncio.sleep(VISIT_S / len(fleet.hosts))

    async with asyncio.TaskGroup() as group:
        sender = group.create_task(send())
        yield
        sender.cancel()
