"""HTTP clients that send requests through a proxy and record the responses."""

import asyncio
import contextlib
from collections import Counter
from dataclasses import dataclass, field

import aiohttp

from tools.launcher.waiting import until


@dataclass(slots=True)
class RequestLoop:
    """A client that sends requests sequentially and records the responses."""

    url: str
    keeps_connection: bool = True
    names: list[str] = field(default_factory=list)  # the instances that responded, in order
    failures: list[str] = field(default_factory=list)

    async def run(self):
        connector = aiohttp.TCPConnector(limit=1, force_close=not self.keeps_connection)
        async with aiohttp.ClientSession(connector=connector) as session:
            while True:
                try:
                    async with session.get(self.url) as response:
                        text = (await response.text()).strip()
                        if response.status == 200:
                            self.names.append(text)
                        else:
                            self.failures.append(f"{response.status} {text}")
                except (aiohttp.ClientError, OSError) as error:
                    self.failures.append(repr(error))
                await asyncio.sleep(0.002)

    async def until_served_by(self, *names, count=12):
        """Waits until the last `count` responses came from exactly these instances."""
        await until(
            lambda: set(self.names[-count:]) == set(names),
            lambda: f"responses from {names}; the last were {self.names[-count:]}, {self.failures[-3:]}",
        )

    async def until_failing_with(self, text):
        """Waits until a request fails with this text. Earlier requests may fail differently."""
        await until(
            lambda: self.failures[-1:] == [text],
            f"a failure with {text!r}; the last were {self.failures[-3:]}",
        )


async def count_responses(url, count, method="GET"):
    """Sends requests sequentially, and counts the responses by instance, or by status if that is not 200."""
    counts = Counter()
    async with aiohttp.ClientSession() as session:
        for _ in range(count):
            async with session.request(method, url) as response:
                text = (await response.text()).strip()
                counts[text if response.status == 200 else str(response.status)] += 1
    return counts


@contextlib.asynccontextmanager
async def sending_requests(url, **options):
    """Yields a running RequestLoop."""
    client = RequestLoop(url, **options)
    task = asyncio.ensure_future(client.run())
    try:
        yield client
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


@contextlib.asynccontextmanager
async def several_clients(url, count):
    """Yields a list of running RequestLoops."""
    async with contextlib.AsyncExitStack() as stack:
        yield [await stack.enter_async_context(sending_requests(url)) for _ in range(count)]
