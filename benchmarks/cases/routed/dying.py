"""Measures how long requests are still sent to a container after it was killed.

There are two containers, and a client that sends requests through the proxy continuously. Each round starts a
container and kills it. There are two kinds: either the whole container, first `kvctl announce` and then its web
server, so that the store itself has to notice; or the web server alone.

A replacement then accepts connections at the same address and answers in the same way. So no retry or health check of
the proxy can hide a request. The time of the last request there is the result.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Callable
from dataclasses import dataclass, field

from benchmarks.cases.routed import hops
from benchmarks.cases.routed.proxies import Driver, Proxy
from benchmarks.cases.routed.rows import Row, counted, timed
from benchmarks.cases.routed.testbed import LineProcess, Testbed, client_of, request_json, wall_offset_ns
from benchmarks.harness.bench import Bench
from benchmarks.reports.figures import ETCD, KVSTORE
from tools.launcher.ports import free_ports
from tools.launcher.process import Programs

GRACE_MS = 500  # the default of kvctl announce
LIMIT_MS = 10.0
ASKING = ("--connections", "2", "--pause", "1")
QUIET_S = 0.25  # after the router has removed the instance; then no further request will come


@dataclass(slots=True)
class StoreSetup:
    """port: of the containers that are killed, and of their replacement."""

    testbed: Testbed
    proxy: Proxy
    client: LineProcess
    stand_in: LineProcess
    port: int
    event_ms: list[float] = field(default_factory=list)
    last_ms: list[float] = field(default_factory=list)
    failed: int = 0
    asked: int = 0

    async def round(self, *, wrapper: bool) -> None:
        router, settle_s = self.proxy.router, self.proxy.driver.settle_s
        async with Programs() as programs:
            victim = await self.testbed.container(programs, self.proxy, "victim", port=self.port)
            try:
                router.new_lines()
                await victim.ready()
                await router.lines_with(r"ready: \+victim")
                await asyncio.sleep(0.3)  # until the load from starting it is over
                self.client.send("begin")
                await self.client.read_line()
                await asyncio.sleep(0.1)
                await self.stand_in.request("listen")
                killed = victim.kill(wrapper=wrapper)
                gone = r"ready: .*-victim"
                event = hops.line_time(await router.lines_with(gone), gone, wall_offset_ns())
                await asyncio.sleep(QUIET_S + settle_s)
                last = int((await self.stand_in.request("last")).split()[0])
                found = await request_json(self.client, "end")
            finally:
                await victim.end()
        await self.stand_in.request("close")
        self.event_ms.append((event - killed) / 1e6)
        self.last_ms.append(max(0.0, (last - killed) / 1e6))
        self.failed += found["failed"]
        self.asked += found["ok"] + found["failed"]
        await asyncio.sleep(settle_s)


async def measure(
    bench: Bench, tick: Callable[[], None], driver: Driver, rounds: dict[str, int]
) -> list[Row]:
    """rounds: for each server, of each of the two kinds."""
    found: list[Row] = []
    name = driver.name
    for wrapper, what, limit in (
        (True, "SIGKILL of the whole container", GRACE_MS + LIMIT_MS),
        (False, "SIGKILL of the server process only", LIMIT_MS),
    ):
        setups = await _run(bench, driver, rounds, wrapper, tick)
        group = "dead → not routed"
        wanted = None if driver.is_reloaded else limit
        events = {server: setup.event_ms for server, setup in setups.items()}
        last = {server: setup.last_ms for server, setup in setups.items()}
        found += [
            timed(group, f"{what} → event at the router", events, driver=name, is_detail=True),
            timed(group, f"{what} → last request sent to it", last, driver=name, limit=wanted),
            counted(
                group,
                f"{what}: failed requests",
                {server: setup.failed for server, setup in setups.items()},
                driver=name,
                is_detail=True,
                note=f"of {sum(setup.asked for setup in setups.values()):,}",
            ),
        ]
    return found


async def _run(
    bench: Bench, driver: Driver, rounds: dict[str, int], wrapper: bool, tick: Callable[[], None]
) -> dict[str, StoreSetup]:
    setups: dict[str, StoreSetup] = {}
    async with Programs() as programs, contextlib.AsyncExitStack() as stack:
        for server in bench.clusters:
            setups[server] = await _set_up(Testbed.of(bench, server), driver, programs, stack, wrapper)
        for number in range(max(rounds.values())):
            for server, setup in setups.items():
                if number < rounds[server]:
                    await setup.round(wrapper=wrapper)
                    tick()
    return setups


async def _set_up(
    testbed: Testbed, driver: Driver, programs: Programs, stack: contextlib.AsyncExitStack, wrapper: bool
) -> StoreSetup:
    proxy = await driver.start(testbed, programs, f"dying-{driver.name}-{'all' if wrapper else 'server'}")
    stays = await testbed.container(programs, proxy, "stays")
    stack.push_async_callback(stays.end)
    await stays.ready()
    (port,) = free_ports(1)
    control = testbed.new_path("s").with_suffix(".sock")
    command = [sys.executable, "-m", "benchmarks.cases.routed.container", "victim", str(port), str(control)]
    await programs.start("stand-in", [*command, "--later"])
    stand_in = await LineProcess.at(control)
    stack.push_async_callback(stand_in.close)
    client = await stack.enter_async_context(client_of(proxy, *ASKING))
    return StoreSetup(testbed, proxy, client, stand_in, port)


def rounds_of(rounds: int) -> dict[str, int]:
    """Returns the rounds for each server: a tenth for kvstore, because each starts a container; fewer for etcd, where
    each takes seconds."""
    return {KVSTORE: max(2, rounds // 10), ETCD: max(1, rounds // 40)}
