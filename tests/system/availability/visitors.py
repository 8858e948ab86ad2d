"""Visitors who request one page after another on persistent connections. No visitor repeats a request."""

import asyncio
import contextlib
import itertools
import random
import time
from collections import Counter
from typing import NamedTuple

import aiohttp
import dns.asyncquery
import dns.exception
import dns.message

from tests.system.availability.clients import Http1Client
from tools.launcher.waiting import until

APPLICATION_PORT = 8000
GET_VISITORS, POST_VISITORS = 8, 2
PAGE_S = 0.2
"""The seconds that the application takes for a page. A visitor also waits this long after a failure."""
PATIENCE_S = 10.0
"""The seconds after which a visitor gives a request up."""
SETTLED_PAGES = 10
"""The site has recovered when every visitor has loaded this many pages in a row."""


class Visit(NamedTuple):
    """One request. `problem` is "" if the right page arrived, in which case `instance` has served it."""

    method: str
    started_at: float
    problem: str
    instance: str


def proxy_at(port):
    """Returns a function that gives a visitor the address of a proxy."""

    async def address(visitor):
        return f"127.0.0.1:{port}"

    return address


def dns_at(port, name):
    """Returns a function that asks a DNS server for a name, and picks one of its addresses."""

    async def address(visitor):
        query = dns.message.make_query(name, "A")
        response = await dns.asyncquery.udp(query, "127.0.0.1", port=port)
        if not response.answer:
            raise LookupError("no address in DNS")
        return f"{random.choice(list(response.answer[0]))}:{APPLICATION_PORT}"

    return address


class Visitors:
    """The visitors of one column of the table. `address` is called with a visitor's number before each request, and
    `new_client` once for each visitor."""

    def __init__(self, address, new_client=Http1Client):
        self._address, self._new_client = address, new_client
        self._methods = ["GET"] * GET_VISITORS + ["POST"] * POST_VISITORS
        self._visits = [[] for _ in self._methods]
        self._is_stopping = False

    @property
    def visits(self):
        return list(itertools.chain(*self._visits))

    @contextlib.asynccontextmanager
    async def running(self):
        """Runs the visitors, and waits for their last requests at the end."""
        tasks = [asyncio.create_task(self._keep_visiting(number)) for number in range(len(self._methods))]
        try:
            yield self
        finally:
            self._is_stopping = True
            await asyncio.gather(*tasks)

    def forget(self):
        """Discards the visits so far."""
        for visits in self._visits:
            visits.clear()

    def served_since(self, since):
        """Counts by instance the successful requests that began after a time.monotonic()."""
        return Counter(one.instance for one in self.visits if one.started_at > since and not one.problem)

    def is_settled(self, since):
        """Returns whether the latest requests of every visitor began after a time.monotonic(), and succeeded."""
        latest = [visit for visits in self._visits for visit in visits[-SETTLED_PAGES:]]
        is_complete = len(latest) == SETTLED_PAGES * len(self._visits)
        return is_complete and all(visit.started_at > since and not visit.problem for visit in latest)

    async def until_served(self, count, version=""):
        """Waits until new requests have reached `count` instances whose names begin with `version`."""
        since = time.monotonic()
        await until(
            lambda: sum(name.startswith(version) for name in self.served_since(since)) >= count,
            lambda: f"pages from {count} instances {version}; the latest visit was {self._visits[0][-1:]}",
            60,
        )

    async def _keep_visiting(self, number):
        method, visits = self._methods[number], self._visits[number]
        await asyncio.sleep(PAGE_S * number / len(self._methods))  # Requests are always at different stages.
        async with contextlib.aclosing(self._new_client()) as client:
            for page in itertools.count():
                if self._is_stopping:
                    return
                visits.append(await self._visit(client, number, method, f"/{number}/{page}"))
                if visits[-1].problem:
                    await asyncio.sleep(PAGE_S)

    async def _visit(self, client, number, method, path):
        started_at, body = time.monotonic(), b"order" if method == "POST" else None
        try:
            async with asyncio.timeout(PATIENCE_S):
                response = await client.request(await self._address(number), method, path, body)
        except (aiohttp.ClientError, dns.exception.DNSException, OSError, LookupError) as error:
            return Visit(method, started_at, type(error).__name__, "")
        if response.status != 200:
            return Visit(method, started_at, f"status {response.status}", "")
        if response.text != f"{method} {path}":
            return Visit(method, started_at, "wrong page", "")
        return Visit(method, started_at, "", response.instance)
