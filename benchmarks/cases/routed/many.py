"""Compares a router that follows 1,000 services with a router that follows one, from READY=1 to the first response.

Both are the built-in proxy. Each has its own cluster, so that neither receives the other's events. Rounds alternate.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable

from benchmarks.cases.memory import memory_of
from benchmarks.cases.routed.proxies import NAMES, Proxy
from benchmarks.cases.routed.ready import WARM_UP, StoreSetup
from benchmarks.cases.routed.rows import Row, Spread, counted, timed
from benchmarks.cases.routed.testbed import Testbed, client_of
from benchmarks.harness.bench import Bench
from benchmarks.reports.figures import KVSTORE
from kvstore.client import Client
from kvstore.shared.instance import Instance, encode
from kvstore.shared.routes import CLAIM_VALUE, Route, claim_key
from tools.launcher.process import Programs
from tools.launcher.routing import Environment

SERVICES = 1_000
INSTANCES = 2  # per service
MEMORY_LIMIT_MIB = 100
SLOWDOWN_LIMIT_PERCENT = 120
SERVICE = "measured"


async def measure(bench: Bench, tick: Callable[[], None], rounds: int) -> list[Row]:
    async with contextlib.AsyncExitStack() as stack:
        crowded = await stack.enter_async_context(bench.anew())
        programs = await stack.enter_async_context(Programs())
        setups = []
        for cluster, options in ((bench, [f"--service={SERVICE}"]), (crowded, [])):
            testbed = Testbed.of(cluster, KVSTORE)
            if not options:
                await _add_services(testbed)
            env = Environment(SERVICE, testbed.endpoints, programs)
            router = await env.kvctl("router", "route", "builtin", "--listen=127.0.0.1:0", *options)
            proxy = Proxy(NAMES["builtin"], SERVICE, (await router.wait_line("listening on (.*)"))[1], router)
            container = await testbed.container(programs, proxy, "one")
            stack.push_async_callback(container.end)
            setups.append(StoreSetup(proxy, container, await stack.enter_async_context(client_of(proxy))))
        for number in range(rounds + WARM_UP):
            for setup in setups if number % 2 == 0 else reversed(setups):
                await setup.round(number >= WARM_UP)
                tick()
        memory = memory_of(setups[1].proxy.router.pid).resident
    alone, among_many = ([marks["answered"] for marks in setup.rounds] for setup in setups)
    percent = 100 * Spread.of(among_many).p50 / Spread.of(alone).p50
    group, driver = f"{SERVICES:,} services", "builtin"
    return [
        timed(group, "READY=1 → first response, one service", {KVSTORE: alone}, driver=driver),
        timed(group, "READY=1 → first response, all services", {KVSTORE: among_many}, driver=driver),
        counted(
            group, "all ÷ one, p50", {KVSTORE: percent}, "%", driver=driver, limit=SLOWDOWN_LIMIT_PERCENT
        ),
        counted(
            group, "memory of the router", {KVSTORE: memory}, "MiB", driver=driver, limit=MEMORY_LIMIT_MIB
        ),
    ]


async def _add_services(testbed: Testbed) -> None:
    """Stores the idle services, each with a route, and the route that the measuring client uses."""
    async with Client(testbed.endpoints.split(",")) as client:
        await client.put(claim_key(SERVICE, Route("127.0.0.1")), CLAIM_VALUE)
        for number in range(1, SERVICES):
            service = f"site-{number}"
            await client.put(claim_key(service, Route(f"{service}.example")), CLAIM_VALUE)
            for replica in range(INSTANCES):
                instance = Instance(service, f"replica-{replica}", f"127.0.0.1:{1 + replica}")
                await client.put(instance.key, encode(instance))
