"""Clients that do not use the store themselves: they send requests to HAProxy and Envoy, which learn from it where the
instances of a service are. Some runs have these in place of the clients of clients.py.

Instances come and go all the time, and answer requests also when they are gone, so that it shows who still sends some.
"""

import asyncio
import time
from collections import Counter
from contextlib import AsyncExitStack
from random import Random
from typing import NamedTuple

import aiohttp

from kvstore.guarantees.history import Violation
from kvstore.guarantees.session import until_done
from kvstore.shared.instance import ROOT, encode
from tests.support.routing.backends import Backend
from tests.system.chaos.findings import Findings, hits
from tests.system.chaos.machines import patience
from tools.launcher.process import Programs
from tools.launcher.proxies import Envoy, Haproxy
from tools.launcher.routing import Environment

SERVICE = "web"
INSTANCES = 4
GONE_S = 10.0
"""A proxy learns within this time that an instance is gone, also where the member that it asked has vanished: kvctl
notices that after 8 s."""
START_S = 60.0


class Answer(NamedTuple):
    """sent_s, answered_s: by the monotonic clock. name: of the instance, or what went wrong."""

    proxy: str
    sent_s: float
    answered_s: float
    name: str


class Routing:
    """The public methods are those of Clients."""

    def __init__(self, answers, folder, seed, think_s):
        self.folder, self.random, self.think_s = folder, Random(seed), think_s
        self.count = answers
        self.answers = []
        self.webs = {}
        self.gone_s = {}
        self.is_ending = False
        self.stack = AsyncExitStack()
        self.tasks = []

    async def begin(self, target):
        programs = await self.stack.enter_async_context(Programs())
        self.client = await self.stack.enter_async_context(target.client())
        env = Environment(SERVICE, ",".join(target.members), programs)
        tls = [
            f"--cacert={target.tls.ca_file}",
            f"--cert={target.tls.cert_file}",
            f"--key={target.tls.key_file}",
        ]
        for _ in range(INSTANCES):
            await self._announce()
        for proxy in (Haproxy(env, self.folder), Envoy(env, self.folder)):
            await proxy.route(*tls)
            await proxy.start()
            await self._wait_for(proxy.name, proxy.url)
            self.tasks += [asyncio.create_task(self._ask(proxy.name, proxy.url)) for _ in range(2)]
        self.tasks.append(asyncio.create_task(self._replace()))

    async def end(self, members):
        """Every instance that is left gets requests from every proxy, and no other does."""
        self.is_ending = True  # and not cancelled: what became of an announcement must be known
        await self.tasks.pop()
        deadline = time.monotonic() + GONE_S * patience()
        while wrong := await self._misrouted():
            if time.monotonic() > deadline:
                raise Violation("routed", wrong)

    async def _misrouted(self):
        """Looks where requests go for a while. Returns what is wrong with that, if anything."""
        there = await until_done(
            lambda: self.client.get(f"{ROOT}{SERVICE}/", prefix=True), START_S * patience()
        )
        # A put without an answer is repeated, and its first attempt may take effect after the deletion. Such an
        # instance is not gone.
        for kv in there.kvs:
            self.gone_s.pop(kv.key.decode().rpartition("/")[2], None)
        begun = time.monotonic()
        await asyncio.sleep(patience())
        wanted = set(self.webs) - set(self.gone_s)
        for proxy in {each.proxy for each in self.answers}:
            found = {each.name for each in self.answers if each.proxy == proxy and each.sent_s > begun}
            if found != wanted:
                return f"{proxy} sends requests to {found}, and not to {wanted}"
        return ""

    async def read_again(self):
        """There is nothing to read."""

    async def judge(self, size, found, faults):
        for task in self.tasks:
            task.cancel()
        await asyncio.wait(self.tasks)
        await self.stack.aclose()
        violations = [] if found is None else [found]
        limit_s = patience() * GONE_S
        for answer in self.answers:
            if answer.name not in self.webs:
                violations.append(Violation("unserved", str(answer)))
            elif answer.sent_s > self.gone_s.get(answer.name, answer.sent_s) + limit_s:
                late_s = answer.sent_s - self.gone_s[answer.name]
                violations.append(Violation("gone", f"{answer}, which was gone for {late_s:.1f} s"))
        return Findings(
            Counter(requests=len(self.answers), instances=len(self.webs)),
            hits([each.answered_s for each in self.answers], faults),
            violations=[str(each) for each in violations],
            kinds=sorted({each.name for each in violations}),
        )

    async def _announce(self):
        web = await Backend(SERVICE, f"w{len(self.webs)}").start()
        self.webs[web.instance.id] = web
        await until_done(
            lambda: self.client.put(web.instance.key, encode(web.instance)), START_S * patience()
        )

    async def _replace(self):
        while not self.is_ending:
            await asyncio.sleep(self.random.uniform(0.2, 2))
            await self._announce()
            name = self.random.choice([each for each in self.webs if each not in self.gone_s])
            key = self.webs[name].instance.key
            await until_done(lambda: self.client.delete(key), START_S * patience())  # noqa: B023
            self.gone_s[name] = time.monotonic()

    async def _wait_for(self, proxy, url):
        deadline = time.monotonic() + START_S * patience()
        async with aiohttp.ClientSession() as session:
            while (answer := await _request(session, proxy, url)).name not in self.webs:
                if time.monotonic() > deadline:
                    raise Violation("unserved", f"{answer}, {START_S:g} s after the start")
                await asyncio.sleep(0.1)

    async def _ask(self, proxy, url):
        async with aiohttp.ClientSession() as session:
            while True:
                self.answers.append(await _request(session, proxy, url))
                self.count.value += 1
                await asyncio.sleep(self.random.expovariate(1 / self.think_s))


async def _request(session, proxy, url):
    sent_s = time.monotonic()
    try:
        async with session.get(url) as response:
            text = (await response.text()).strip()
            name = text if response.status == 200 else f"{response.status} {text}"
    except (aiohttp.ClientError, OSError) as problem:
        name = repr(problem)
    return Answer(proxy, sent_s, time.monotonic(), name)
