"""The steps of the demo, in order, and their results.

All times come from the clients' clocks and from the log lines of the programs. All run on the same machine.
"""

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from time import time

from kvstore.catalog.shares import TrafficSplit, encode_share, share_key
from kvstore.client import Client, ClientError
from tools.demo.hops import Hops, time_of_line
from tools.demo.load import RequestLoad, WriteLoad, stored_writes
from tools.demo.proxies import ROUTE, SERVICE, Proxy, start_all
from tools.launcher.cluster import Cluster, Member
from tools.launcher.ports import free_ports
from tools.launcher.process import Program, Programs
from tools.launcher.programs import KVCTL

WEB_COUNT = 4
SECOND_SITE = "blog.example"
START_DELAY_S = 0.3  # how long a web server takes to become ready
WRITE_TIMEOUT_S = 1.0  # after this time, the outcome of a write is unknown


@dataclass(slots=True)
class Row:
    """One row of the results table. `passed` is None if the row is only a measurement."""

    label: str
    figure: str
    passed: bool | None = None


@dataclass(slots=True)
class WebInstance:
    name: str
    announcer: Program
    pid: int  # the PID of the web server, which is the announcer's child
    address: str


@dataclass(slots=True)
class Demo:
    cluster: Cluster
    folder: Path
    programs: Programs
    client: Client
    report: Callable[[str], None]
    rows: list[Row] = field(default_factory=list)
    instances: list[WebInstance] = field(default_factory=list)
    proxies: list[Proxy] = field(default_factory=list)
    hops: Hops = field(default_factory=Hops)

    @property
    def url(self) -> str:
        """The URL of the built-in proxy."""
        return self.proxies[0].url

    async def run(self) -> None:
        """Runs all steps. Raises ProgramFailed if a proxy has exited, which explains any other failure."""
        await self._start_proxies()
        try:
            await self._run_steps()
        finally:
            for proxy in self.proxies:
                proxy.raise_if_exited()

    async def _run_steps(self) -> None:
        async with self._load(client_count=1) as requests:
            await self._announce_all(requests)
        async with self._load() as requests:
            await self._add_site(requests)
            await self._deploy(requests)
            await self._kill_instance(requests)
            await self._kill_leader(requests)

    async def _start_proxies(self) -> None:
        self.proxies = await start_all(self.programs, self._environment(), self.folder)
        self.report(f"a proxy listens on {self.url}; it has no routes yet, so it responds with 404")
        for other in self.proxies[1:]:
            self.report(f"{other.name} on {other.url} is driven from the same store")
        self.report(
            f"four web servers follow; each takes {START_DELAY_S * 1e3:.0f} ms until it accepts connections"
        )

    @asynccontextmanager
    async def _load(self, client_count: int = 4) -> AsyncIterator[list[RequestLoad]]:
        """Sends requests through each proxy, in the order of self.proxies."""
        async with AsyncExitStack() as stack:
            yield [
                await stack.enter_async_context(_running(RequestLoad(proxy.url, client_count)))
                for proxy in self.proxies
            ]

    async def _announce_all(self, requests: list[RequestLoad]) -> None:
        """Measures the time from an instance being ready to its first response through the proxy."""
        for number in range(1, WEB_COUNT + 1):
            web = await self._announce(f"web-{number}")
            responded_at = {
                proxy.name: await load.first_response(web.name) for proxy, load in zip(self.proxies, requests)
            }
            await self.hops.add(web.announcer, web.name, web.address, responded_at, self.proxies)
            announced_ms, *_, responded_ms = self.hops.took_ms[self.proxies[0].name]
            self.report(
                f"{web.name}: ready → put acknowledged {announced_ms[-1]:.1f} ms"
                f" → first response through the proxy {responded_ms[-1]:.1f} ms"
            )
        figure = ", ".join(f"{ms:.1f}" for ms in responded_ms) + " ms"
        self.rows.append(Row(f"ready → first response, for each of {WEB_COUNT} instances", figure))

    async def _add_site(self, requests: list[RequestLoad]) -> None:
        """Starts a second site behind the built-in proxy, which is neither edited nor restarted."""
        with _counting(requests):
            blog = await self._announce("blog-1", service="blog", route=SECOND_SITE)
            self.instances.remove(blog)  # it is not an instance of the first service
            async with _running(RequestLoad(self.url, 1, host=SECOND_SITE)) as visitor:
                await visitor.first_response(blog.name)
        sites = f"{ROUTE} → {SERVICE}, {SECOND_SITE} → blog"
        self.report(f"{blog.name} announced the route {SECOND_SITE}; the same proxy now serves {sites}")
        is_separate = (
            visitor.first_responses.keys() == {blog.name} and blog.name not in requests[0].first_responses
        )
        self.rows.append(Row("two sites behind one proxy", sites, is_separate))
        self._add_failures("  requests that failed meanwhile", requests)

    async def _deploy(self, requests: list[RequestLoad]) -> None:
        """Shifts all traffic to a new version, and then back."""
        key, router, took_ms = share_key(SERVICE), self.proxies[0].router, []
        await self.client.put(key, encode_share(TrafficSplit("v2", 0), 0))
        new = await self._announce("web-v2", "--tag=v2")
        await new.announcer.wait_line("announced .*ready")
        self.report("version 2 is ready alongside the others, and gets no requests yet")
        with _counting(requests):
            for percent in (100, 0):
                seen, put_at = len(router.lines), time()
                await self.client.put(key, encode_share(TrafficSplit("v2", percent), 0))
                took_ms.append((await time_of_line(router, f"{percent}% for", seen) - put_at) * 1e3)
                if percent:
                    await asyncio.gather(*(load.first_response(new.name) for load in requests))
                await asyncio.sleep(0.3)
        figure = f"{took_ms[0]:.1f} ms, {took_ms[1]:.1f} ms"
        self.report(f"kvctl services shift: all requests to version 2, and back: {figure}")
        self.rows.append(Row("all requests to a new version, and back", figure))
        self._add_failures("  requests that failed meanwhile", requests)
        await self.client.delete(key)
        self.instances.remove(new)
        await new.announcer.stop()

    async def _announce(
        self, name: str, *options: str, service: str = SERVICE, route: str = ROUTE
    ) -> WebInstance:
        port = free_ports(1)[0]
        command = [
            *KVCTL,
            "announce",
            service,
            f"--route={route}",
            f"--id={name}",
            f"--address=127.0.0.1:{port}",
        ]
        command += [f"--check=http://127.0.0.1:{port}/", "--ttl=2s", *options, "--"]
        command += [sys.executable, "-m", "kvstore.demo.webserver", name, str(port), str(START_DELAY_S)]
        announcer = await self.programs.start(name, command, self._environment())
        pid = int((await announcer.wait_line(r"started .*, pid (\d+)"))[1])
        web = WebInstance(name, announcer, pid, f"127.0.0.1:{port}")
        self.instances.append(web)
        return web

    async def _kill_instance(self, requests: list[RequestLoad]) -> None:
        """Kills a web server under load, and measures the time until the proxies stop using it."""
        web = self.instances[1]
        router = self.proxies[0].router
        with _counting(requests):
            await asyncio.sleep(0.3)
            seen = len(router.lines)
            killed_at = time()
            with contextlib.suppress(ProcessLookupError):
                os.kill(web.pid, signal.SIGKILL)
            self.report(
                f"{web.name} (pid {web.pid}) gets SIGKILL while {requests[0].client_count} clients send requests"
            )
            gone_at = await time_of_line(router, f" -{web.name} ", seen)
            await asyncio.sleep(0.5)
        took_ms = (gone_at - killed_at) * 1e3
        self.rows.append(Row("SIGKILL of a web server → no longer routed to", f"{took_ms:.1f} ms"))
        counts = [f"{load.ok_count} succeeded, {len(load.failures)} failed" for load in requests]
        others = [f"; {proxy.name}: {count}" for proxy, count in zip(self.proxies[1:], counts[1:])]
        self.report(f"{web.name}: removed after {took_ms:.1f} ms; {counts[0]}{''.join(others)}")
        self._add_failures("  requests that failed meanwhile", requests)
        status = await web.announcer.wait_exit()
        self.rows.append(Row("  exit status passed on by its announcer", str(status), status == 128 + 9))

    async def _kill_leader(self, requests: list[RequestLoad]) -> None:
        """Kills the leader under load. Measures how long writes fail, and checks that none is lost."""
        client = Client(self.cluster.endpoints, timeout_s=WRITE_TIMEOUT_S)
        async with client, _running(WriteLoad(client)) as writes:
            with _counting(requests):
                await asyncio.sleep(0.5)
                leader = await asyncio.to_thread(self.cluster.leader)
                self.report(f"{leader.name} (pid {leader.pid}), the leader, gets SIGKILL under load")
                killed_at = time()
                await Program(leader).kill()
                first_s = await writes.first_after(killed_at, 10.0)
                text = "none within 10 s" if first_s is None else f"{first_s * 1e3:.0f} ms"
                self.report(f"first write acknowledged after the kill: {text}")
                self.rows.append(Row("leader killed → first write acknowledged", text, first_s is not None))
                await asyncio.sleep(0.5)
                await self._restart(leader)
                await asyncio.sleep(0.3)
        self._add_failures("  HTTP requests that failed meanwhile", requests)
        await self._check_writes(writes, leader)

    def _add_failures(self, label: str, requests: list[RequestLoad]) -> None:
        for proxy, load in zip(self.proxies, requests):
            proxy_suffix = "" if proxy is self.proxies[0] else f" ({proxy.name})"
            failed = len(load.failures)
            example = f": {load.failures[0]}" if failed else ""
            figure = f"{failed} of {load.ok_count + failed}{example}"
            self.rows.append(Row(f"{label}{proxy_suffix}", figure, failed == 0))

    async def _restart(self, member: Member) -> None:
        started = time()
        member.start()
        await member.until_ready()
        target_revision = (await self.client.get("demo/", limit=1)).revision
        caught_up_s = await _caught_up(member, target_revision, 10.0)
        text = "not within 10 s" if caught_up_s is None else f"{(caught_up_s - started) * 1e3:.0f} ms"
        self.report(f"{member.name} is started again; caught up with revision {target_revision}: {text}")
        self.rows.append(Row("killed member started again → caught up", text, caught_up_s is not None))

    async def _check_writes(self, writes: WriteLoad, restarted: Member) -> None:
        stored = await stored_writes(self.client)
        lost = [key for key, value in writes.acknowledged.items() if stored.get(key) != value]
        applied = sum(key in stored for key in writes.unknown)
        self.report(f"{len(writes.acknowledged)} writes acknowledged, {len(lost)} of them lost")
        self.rows.append(
            Row("acknowledged writes lost", f"{len(lost)} of {len(writes.acknowledged)}", not lost)
        )
        if writes.unknown:
            text = f"{len(writes.unknown)}, of which {applied} took effect"
            self.rows.append(Row("  writes reported as of unknown outcome", text))
        same = await _agrees(restarted, self.client)
        self.rows.append(Row("  the restarted member has the same data", "yes" if same else "no", same))

    def _environment(self) -> dict[str, str]:
        return {"KVCTL_ENDPOINTS": ",".join(self.cluster.endpoints), "PYTHONUNBUFFERED": "1"}


@asynccontextmanager
async def _running[Load: (RequestLoad, WriteLoad)](load: Load) -> AsyncIterator[Load]:
    task = asyncio.ensure_future(load.run())
    try:
        yield load
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


@contextmanager
def _counting(requests: list[RequestLoad]) -> Iterator[None]:
    with ExitStack() as stack:
        for load in requests:
            stack.enter_context(load.counting())
        yield


async def _caught_up(member: Member, revision: int, timeout_s: float) -> float | None:
    """Returns the Unix time at which the member has applied the revision locally, or None after `timeout_s`."""
    async with Client(member.endpoint) as client:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while True:
                    with contextlib.suppress(ClientError):
                        if (await client.get("demo/", limit=1, serializable=True)).revision >= revision:
                            return time()
                    await asyncio.sleep(0.01)
    return None


async def _agrees(member: Member, cluster: Client) -> bool:
    """Returns whether the member has the same data as the cluster. Compares several times, because a write whose writer
    was stopped may still take effect."""
    async with Client(member.endpoint) as client:
        for _ in range(100):
            if await stored_writes(client, serializable=True) == await stored_writes(cluster):
                return True
            await asyncio.sleep(0.02)
    return False
