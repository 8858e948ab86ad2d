"""Measures ready to routed: the time from announcing an instance to its first response through the built-in proxy."""

import asyncio
import contextlib
import math
import time

from benchmarks.cases.hosts.real.visitors import PAGE, SERVICE
from benchmarks.cases.hosts.simulated.worker import TTL_MS
from kvstore.catalog.instance import MAX_WEIGHT, Instance
from kvstore.services.readiness.registration import Registration
from tools.launcher.hosts import CLIENT_ADDRESS

PROXY_PORT = 8080
SITE = f"{SERVICE}.example"
TIMEOUT_S = 10
"""The seconds after which an instance counts as never routed."""
POLL_S, POLL_FRACTION = 0.001, 0.02
"""Requests are this many seconds apart, or this fraction of the wait so far, so that a long wait adds little load."""


class Probe:
    """A proxy for all services, and an announcer that adds instances to the fleet's site. `stack` stops both."""

    def __init__(self, fleet, stack):
        fleet.start_kvctl("route", "builtin", f"--listen=127.0.0.1:{PROXY_PORT}")
        self._registration, self._stack = Registration(fleet.client, TTL_MS), stack
        stack.callback(asyncio.create_task(self._registration.run()).cancel)

    async def until_ready(self):
        await _until_served(PAGE)

    async def measure(self, seconds, pause_s, event_at_s):
        """Announces and withdraws instances. Returns two lists of delays in seconds, with infinity for a timeout: until
        the response, and until the time that event_at_s() returns after a pause."""
        delays, event_delays, ends_at = [], [], time.monotonic() + seconds
        while time.monotonic() < ends_at:
            await asyncio.sleep(pause_s / 2)
            started_at = time.monotonic()
            delays.append(await self._announce())
            await asyncio.sleep(pause_s)
            event_delays.append(at_s - started_at if (at_s := event_at_s()) > started_at else math.inf)
            self._registration.want(None)
            await asyncio.sleep(pause_s / 2)
        return delays, event_delays

    async def _announce(self):
        # Each instance has its own port and page, so a proxy with outdated routes cannot end the measurement.
        server = await asyncio.start_server(_application, CLIENT_ADDRESS, 0)
        self._stack.callback(server.close)
        port = server.sockets[0].getsockname()[1]
        address, started_at = f"{CLIENT_ADDRESS}:{port}", time.monotonic()
        self._registration.want(
            Instance(SERVICE, "probe", address, weight=MAX_WEIGHT, routes=(SITE,), plain_http=True)
        )
        try:
            await asyncio.wait_for(_until_served(_page(port)), TIMEOUT_S)
        except TimeoutError:
            return math.inf
        return time.monotonic() - started_at


def _page(port):
    return b"served on port %d" % port


async def _application(reader, writer):
    page = _page(writer.get_extra_info("sockname")[1])
    with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, asyncio.CancelledError):
        while await reader.readuntil(b"\r\n\r\n"):
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(page), page))


async def _until_served(page):
    started_at = time.monotonic()
    while True:
        with contextlib.suppress(OSError):
            reader, writer = await asyncio.open_connection("127.0.0.1", PROXY_PORT)
            with contextlib.closing(writer):
                writer.write(f"GET / HTTP/1.0\r\nHost: {SITE}\r\n\r\n".encode())
                if (await reader.read()).endswith(page):
                    return
        await asyncio.sleep(max(POLL_S, POLL_FRACTION * (time.monotonic() - started_at)))
