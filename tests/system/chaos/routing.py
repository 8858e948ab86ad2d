"""Clients that send HTTP requests through HAProxy and Envoy, which kvctl configures from the instances in the store.
Some runs use these clients in place of those in clients.py.

Instances are replaced continuously. A deregistered instance keeps responding, which reveals any proxy that still sends
requests to it.
"""

import asyncio
import time
from collections import Counter
from contextlib import AsyncExitStack
from random import Random
from typing import NamedTuple

import aiohttp

from kvstore.catalog.instance import ROOT, encode
from kvstore.guarantees.history import Violation
from kvstore.guarantees.session import until_done
from tests.support.routing.backends import Backend
from tests.system.chaos.findings import Findings, effective_faults
from tests.system.chaos.machines import load_factor
from tools.launcher.process import Programs
from tools.launcher.proxies import Envoy, Haproxy
from tools.launcher.routing import Environment

SERVICE = "web"
INSTANCES = 4
DEREGISTRATION_LIMIT_S = 10.0
"""A proxy must stop using a deregistered instance within this time. That includes the 8 s that kvctl needs to notice
that its member has vanished."""
START_S = 60.0


class Response(NamedTuple):
    """The outcome of one request. The times are monotonic. `name` is the ID of the instance that responded, or a
    description of the failure."""

    proxy: str
    sent_s: float
    received_s: float
    name: str


class Routing:
    """The implementation inside the client process. The public methods are those of Clients."""

    def __init__(self, response_count, folder, seed, think_s):
        self.folder, self.random, self.think_s = folder, Random(seed), think_s
        self.response_count = response_count
        self.responses = []
        self.backends = {}
        self.deregistered_s = {}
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
            await self._wait_until_serving(proxy.name, proxy.url)
            self.tasks += [asyncio.create_task(self._send_requests(proxy.name, proxy.url)) for _ in range(2)]
        self.tasks.append(asyncio.create_task(self._replace_instances()))

    async def end(self, members):
        """Checks that every proxy sends requests to exactly the registered instances."""
        # _replace_instances() is awaited instead of cancelled, because the outcome of its last write must be known.
        self.is_ending = True
        await self.tasks.pop()
        deadline = time.monotonic() + DEREGISTRATION_LIMIT_S * load_factor()
        while misrouting := await self._misrouted():
            if time.monotonic() > deadline:
                raise Violation("routed", misrouting)

    async def _misrouted(self):
        """Observes the requests for a second or more. Returns a description of any misrouting, or ""."""
        registered = await until_done(
            lambda: self.client.get(f"{ROOT}{SERVICE}/", prefix=True), START_S * load_factor()
        )
        # A put without a response is retried, and its first attempt may take effect after the instance was deleted.
        # The instance is then registered again, so it must no longer count as deregistered.
        for kv in registered.kvs:
            self.deregistered_s.pop(kv.key.decode().rpartition("/")[2], None)
        started_at = time.monotonic()
        await asyncio.sleep(load_factor())
        expected = set(self.backends) - set(self.deregistered_s)
        for proxy in {each.proxy for each in self.responses}:
            responders = {
                each.name for each in self.responses if each.proxy == proxy and each.sent_s > started_at
            }
            if responders != expected:
                return f"{proxy} sends requests to {responders}, and not to {expected}"
        return ""

    async def read_again(self):
        """Does nothing, because these clients have no history in the store."""

    async def check_history(self, size, earlier_violation, fault_times):
        for task in self.tasks:
            task.cancel()
        await asyncio.wait(self.tasks)
        await self.stack.aclose()
        violations = [] if earlier_violation is None else [earlier_violation]
        limit_s = load_factor() * DEREGISTRATION_LIMIT_S
        for response in self.responses:
            if response.name not in self.backends:
                violations.append(Violation("unserved", str(response)))
            elif response.sent_s > self.deregistered_s.get(response.name, response.sent_s) + limit_s:
                late_s = response.sent_s - self.deregistered_s[response.name]
                violations.append(Violation("gone", f"{response}, which was gone for {late_s:.1f} s"))
        return Findings(
            Counter(requests=len(self.responses), instances=len(self.backends)),
            effective_faults([each.received_s for each in self.responses], fault_times),
            violations=[str(each) for each in violations],
            kinds=sorted({each.name for each in violations}),
        )

    async def _announce(self):
        backend = await Backend(SERVICE, f"w{len(self.backends)}").start()
        self.backends[backend.instance.id] = backend
        await until_done(
            lambda: self.client.put(backend.instance.key, encode(backend.instance)), START_S * load_factor()
        )

    async def _replace_instances(self):
        while not self.is_ending:
            await asyncio.sleep(self.random.uniform(0.2, 2))
            await self._announce()
            name = self.random.choice([each for each in self.backends if each not in self.deregistered_s])
            key = self.backends[name].instance.key
            await until_done(lambda: self.client.delete(key), START_S * load_factor())  # noqa: B023
            self.deregistered_s[name] = time.monotonic()

    async def _wait_until_serving(self, proxy, url):
        deadline = time.monotonic() + START_S * load_factor()
        async with aiohttp.ClientSession() as session:
            while (response := await _request(session, proxy, url)).name not in self.backends:
                if time.monotonic() > deadline:
                    raise Violation("unserved", f"{response}, {START_S:g} s after the start")
                await asyncio.sleep(0.1)

    async def _send_requests(self, proxy, url):
        async with aiohttp.ClientSession() as session:
            while True:
                self.responses.append(await _request(session, proxy, url))
                self.response_count.value += 1
                await asyncio.sleep(self.random.expovariate(1 / self.think_s))


async def _request(session, proxy, url):
    sent_s = time.monotonic()
    try:
        async with session.get(url) as response:
            text = (await response.text()).strip()
            name = text if response.status == 200 else f"{response.status} {text}"
    except (aiohttp.ClientError, OSError) as problem:
        name = repr(problem)
    return Response(proxy, sent_s, time.monotonic(), name)
