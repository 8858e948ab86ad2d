"""What all sites have in common: the product under test, and the visitors of each column."""

import asyncio
import contextlib
import time
from collections import Counter
from enum import StrEnum
from pathlib import Path

from tools.launcher.programs import require_program
from tools.launcher.waiting import until

APPLICATION = Path(__file__).with_name("application.js")
RECOVERY_S = 25.0
"""The seconds for which visitors continue after an event if the site does not recover."""


class Column(StrEnum):
    BUILTIN = "built-in proxy"
    HAPROXY = "HAProxy"
    DNS = "DNS"
    TRAEFIK = "Traefik"
    HTTPS = "HTTPS"
    HTTP2 = "HTTP/2"


class Site:
    """A site and its visitors. `programs` and `stack` stop everything that it starts."""

    application_paths = (APPLICATION,)
    """The files and directories outside /usr that application() needs."""

    @classmethod
    def prepare(cls):
        """Fills the caches that the site needs. A row cannot do so, because it has a time limit and no network."""

    def __init__(self, product, directory, programs, stack):
        """`product` is a Product, and `directory` is empty."""
        self.product, self.directory, self.programs, self.stack = product, directory, programs, stack
        self.kvctl, self.kvstore = str(product.bin / "kvctl"), str(product.bin / "kvstore")
        self.switches = directory / "switches"
        """The directory whose files control the application."""
        self.switches.mkdir()
        self.columns = {}
        self._traffic = contextlib.AsyncExitStack()
        stack.push_async_callback(self._traffic.aclose)

    def application(self, name, port):
        """Returns the command of one instance."""
        return [require_program("node"), str(APPLICATION), name, str(port), str(self.switches)]

    async def start_traffic(self, columns, instance_count):
        """Starts the Visitors of each column, and begins to count once they have reached every instance."""
        for column, visitors in columns.items():
            self.columns[column] = await self._traffic.enter_async_context(visitors.running())
        await self.until_served(instance_count)
        assert await self.settle(), "the site fails before the event"
        for visitors in self.columns.values():
            visitors.forget()

    async def until_served(self, count, version=""):
        """Waits until every column has got new pages from `count` instances of a version."""
        await asyncio.gather(*(visitors.until_served(count, version) for visitors in self.columns.values()))

    async def busiest_instance(self):
        """Returns the name of the instance that gets the most requests of the first column."""
        visitors, since = next(iter(self.columns.values())), time.monotonic()
        await until(lambda: visitors.served_since(since).total() >= 30, "further pages")
        return visitors.served_since(since).most_common(1)[0][0].split()[0]

    async def finish(self):
        """Stops the traffic once the site has recovered. Returns the result of each column, as table.py describes."""
        since = time.monotonic()
        await self.settle()
        await self._traffic.aclose()
        results = {}
        for column, visitors in self.columns.items():
            failed = [visit for visit in visitors.visits if visit.problem]
            results[column] = {
                "requests": len(visitors.visits),
                "gets": sum(visit.method == "GET" for visit in failed),
                "posts": sum(visit.method == "POST" for visit in failed),
                "has_recovered": visitors.is_settled(since),
                "problems": Counter(visit.problem for visit in failed),
            }
        return results

    async def settle(self):
        """Waits until all columns serve their visitors. Returns False if that takes more than RECOVERY_S."""
        since = time.monotonic()
        try:
            await until(lambda: all(one.is_settled(since) for one in self.columns.values()), "", RECOVERY_S)
        except AssertionError:
            return False
        return True
