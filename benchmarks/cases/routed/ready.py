"""Measures each hop from READY=1 on the notify socket to the first response through the proxy.

Each store has one container: `kvctl announce --check notify` with a web server that sends READY=1 and STOPPING=1 on
command, so that no program is started in a round. Each store has one router. Both are given all members, and use the
leader. The client is a process of its own, and sends a request 0.2 ms after each answer. With etcd, the programs and
their settings are the same. Rounds of both stores alternate.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from benchmarks.cases.routed import hops
from benchmarks.cases.routed.proxies import Driver, Proxy
from benchmarks.cases.routed.rows import Row, timed
from benchmarks.cases.routed.testbed import Container, LineProcess, Testbed, client_of, wall_offset_ns
from benchmarks.harness.bench import Bench
from tools.launcher.process import ProgramFailed, Programs

WARM_UP = 3
LIMITS_MS = {"haproxy": 5.0, "envoy": 15.0}
GONE = "STOPPING=1 → no longer routed"


@dataclass(slots=True)
class StoreSetup:
    """The container, router, proxy and client of one store."""

    proxy: Proxy
    container: Container
    client: LineProcess
    rounds: list[dict[str, float]] = field(default_factory=list)
    gone_ms: list[float] = field(default_factory=list)

    async def round(self, is_counted: bool) -> None:
        router, driver = self.proxy.router, self.proxy.driver
        self.container.announcer.new_lines()
        router.new_lines()
        self.client.send("served")
        await asyncio.sleep(0.002)  # until it has sent requests that fail
        signal = await self.container.command("ready")
        answered = await self._at()
        await asyncio.sleep(driver.settle_s)
        announcer_lines = await self.container.announcer.lines_with(" announced ")
        router_lines = router.new_lines()
        self.client.send("refused")
        stopping = await self.container.command("stopping")
        gone = await self._at()
        await asyncio.sleep(driver.settle_s)
        if not is_counted:
            return
        offset = wall_offset_ns()
        event = hops.line_time(router_lines, r"\d ready: \+", offset)
        configured = driver.configured
        marks = hops.Timestamps(
            signal=signal,
            heard=hops.line_time(announcer_lines, "^ready after", offset),
            acknowledged=hops.line_time(announcer_lines, "^announced", offset),
            event=event,
            configured=hops.line_time(router_lines, configured, offset) if configured else event,
            answered=answered,
        )
        self.rounds.append(marks.since_signal_ms())
        self.gone_ms.append((gone - stopping) / 1e6)

    async def _at(self) -> int:
        return int(json.loads(await self.client.read_line())["at"])


async def measure(bench: Bench, tick: Callable[[], None], driver: Driver, rounds: int) -> list[Row]:
    setups: dict[str, StoreSetup] = {}
    async with Programs() as programs, contextlib.AsyncExitStack() as stack:
        for server in bench.clusters:
            testbed = Testbed.of(bench, server)
            proxy = await driver.start(testbed, programs, f"ready-{driver.name}")
            container = await testbed.container(programs, proxy, "one")
            stack.push_async_callback(container.end)
            client = await stack.enter_async_context(client_of(proxy))
            setups[server] = StoreSetup(proxy, container, client)
        for number in range(rounds + WARM_UP):
            for server in setups if number % 2 == 0 else reversed(setups):
                try:
                    await setups[server].round(number >= WARM_UP)
                except hops.MissingLine as problem:
                    raise ProgramFailed(f"{driver.name} on {server}, round {number}: {problem}") from None
                tick()
    return rows(driver.name, setups)


def rows(driver: str, setups: Mapping[str, StoreSetup]) -> list[Row]:
    group = "ready → routed"
    found = []
    for mark in hops.MARKS:
        samples = {server: [one[mark] for one in setup.rounds] for server, setup in setups.items()}
        is_last = mark == "answered"
        limit = LIMITS_MS.get(driver) if is_last else None
        found.append(
            timed(group, hops.NAMES[mark], samples, driver=driver, limit=limit, is_detail=not is_last)
        )
    gone = {server: setup.gone_ms for server, setup in setups.items()}
    return [*found, timed(group, GONE, gone, driver=driver)]
