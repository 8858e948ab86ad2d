"""Generated Compose histories, with a fake engine and the real store, announcer and built-in proxy.

Invariants: no request, held or not, ever reaches a container that does not list its route. After each step, a route is
served by exactly the working containers that list it, and `kvctl status` says so.
"""

import asyncio
import contextlib
import itertools
import json
import os
import random
import signal
import socket

import aiohttp
import pytest

from kvstore.catalog.address_guard import RUN_VARIABLE
from kvstore.cli.commands.status import sources
from kvstore.client import Client
from kvstore.client.threads.cancellation import stop
from kvstore.up.report.build import build
from kvstore.up.report.entries import SERVED
from kvstore.up.report.facts import Facts, Part
from tests.support.depth import scaled
from tests.support.fixtures.docker_engine import ChangingEngine, PodmanEngine
from tests.support.routing.compose import PROBLEMS, ROUTES, Project
from tools.launcher.ports import free_ports
from tools.launcher.process import Programs
from tools.launcher.programs import KVCTL
from tools.launcher.routing import http_server
from tools.launcher.waiting import until

STORES = ("kvstore",)
ENGINES = {"docker": ChangingEngine, "podman": PodmanEngine}


class Deployment(Project):
    """A Compose project with its announcer, its proxy and their visitors."""

    def __init__(self, stack, client, endpoint, rng, state_dir, labels, engine):
        super().__init__(stack, rng, labels, engine)
        self.client, self.endpoint, self.state_dir, self.reported = client, endpoint, state_dir, {}
        (self.port,) = free_ports(1)

    async def start(self):
        self.programs = await self.stack.enter_async_context(Programs())
        self.engine_address = await self.stack.enter_async_context(http_server(self.engine.handle))
        self.session = await self.stack.enter_async_context(aiohttp.ClientSession())
        self.notifications = self.stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        self.notifications.bind("")
        asyncio.get_running_loop().add_reader(self.notifications, self._receive)
        self.stack.callback(asyncio.get_running_loop().remove_reader, self.notifications)
        await asyncio.gather(self._start_announcer(), self._start_proxy())
        self.stack.push_async_callback(stop, *(asyncio.create_task(self._visit(route)) for route in ROUTES))
        await super().start()

    def _receive(self):
        lines = self.notifications.recv(100_000).decode().splitlines()
        self.reported.update(line.split("=", 1) for line in lines)

    async def _start_announcer(self):
        variables = {
            "NOTIFY_SOCKET": f"@{self.notifications.getsockname()[1:].decode()}",
            "WATCHDOG_USEC": "100000",
            RUN_VARIABLE: "run",
        }
        words = [
            f"--endpoints={self.endpoint}",
            "announce",
            "docker",
            f"--engine=tcp://{self.engine_address}",
        ]
        self.reported.clear()
        self.announcer = await self.programs.start("announcer", [*KVCTL, *words], os.environ | variables)

    async def _start_proxy(self):
        options = [f"--listen=127.0.0.1:{self.port}", "--hold=500ms", f"--state-dir={self.state_dir}"]
        command = [*KVCTL, f"--endpoints={self.endpoint}", "route", "builtin", *options]
        self.proxy = await self.programs.start("proxy", command)

    async def _post(self, route):
        """Returns the name of the container that responds, or None."""
        with contextlib.suppress(aiohttp.ClientError):
            async with self.session.post(
                f"http://127.0.0.1:{self.port}/", headers={"Host": route}
            ) as response:
                return await response.text() if response.status == 200 else None
        return None

    async def _visit(self, route):
        while True:
            await self._post(route)
            await asyncio.sleep(0.02)

    async def restart_announcer(self):
        """Restarts the announcer, and sometimes deploys while it is down."""
        self.announcer.signal(self.rng.choice([signal.SIGTERM, signal.SIGKILL]))
        await self.announcer.wait_exit()
        if self.rng.random() < 0.5:
            await self.swap()
        await self._start_announcer()

    async def restart_proxy(self):
        await self.proxy.kill()
        await self._start_proxy()

    async def _status(self):
        details = json.loads(self.reported.get("X_DETAILS", "{}"))
        facts = Facts([Part("announcer", details=details)])
        await sources._read_store(self.client, facts)
        return build(facts, now_ms=0)

    async def disagreement(self):
        """Returns a difference between the model and the status or the responses, or None."""
        status = await self._status()
        sites = {site["name"]: site for site in status["sites"]}
        problems = [text for entry in status["sites"] + status["containers"] for text in entry["problems"]]
        for name, condition in self.conditions.items():
            if condition != "working" and not any(PROBLEMS[condition] in text for text in problems):
                return f"a reason for {name}, which is {condition}, in {status}"
        if status["ok"] != (set(self.conditions.values()) == {"working"}):
            return f"another verdict than {status}"
        for route in ROUTES:
            site, working = sites.get(route, {}), self.working(route)
            if (site.get("state") == SERVED) != bool(working):
                return f"{working} for {route} in {status}"
            if working and set(site["summary"].split(", ")) != working:
                return f"{working} for {route}, not {site}"
        for route in ROUTES:
            # The visitors take turns in the round robin too, so one round may miss a container.
            if working := self.working(route):
                responders = {await self._post(route) for _ in range(4)}
                if responders != working:
                    return f"{working} for {route}, not {responders}"
            elif any(route in routes for routes in self.routes.values()) and (
                name := await self._post(route)
            ):
                return f"no response for {route}, not one from {name}"
        return None

    async def settle(self):
        last = []

        async def agrees():
            last[:] = [await self.disagreement()]
            assert not self.misrouted
            return last == [None]

        await until(agrees, lambda: f"{last[0]}\n{self.announcer.tail(25)}")


async def play(env, tmp_path, engine, seed, steps, labels=("", "", "firm")):
    async with Client(env.endpoint) as client, contextlib.AsyncExitStack() as stack:
        await client.delete("/kvstore/", prefix=True)
        deployment = Deployment(stack, client, env.endpoint, random.Random(seed), tmp_path, labels, engine)
        await deployment.start()
        await deployment.settle()
        for step in steps:
            if await getattr(deployment, step)() is not False:
                print(step, deployment.services, deployment.conditions)
                await deployment.settle()


@pytest.mark.deep
@pytest.mark.parametrize("engine", ENGINES)
async def test_a_short_history(env, tmp_path, engine):
    changes = random.Random(engine).sample(["add", "move", "swap", "scale"], 4)
    await play(env, tmp_path, ENGINES[engine], 0, ["split", *changes, "disturb", "recover"], labels=["firm"])


@pytest.mark.deep
@pytest.mark.timeout(400)
@pytest.mark.parametrize(("seed", "engine"), list(zip(range(scaled(6)), itertools.cycle(ENGINES))))
async def test_generated_history(env, tmp_path, seed, engine):
    rng = random.Random(seed)
    steps = "add split move swap scale disturb disturb recover restart_announcer restart_proxy".split()
    await play(
        env,
        tmp_path,
        ENGINES[engine],
        seed,
        itertools.chain.from_iterable(rng.sample(steps, len(steps)) for _ in range(3)),
    )
