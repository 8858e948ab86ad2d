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
from dataclasses import dataclass, replace

import aiohttp
import pytest
from aiohttp import web

from kvstore.cli.commands.status import report, sources
from kvstore.client import Client
from kvstore.client.threads.cancellation import stop
from kvstore.shared.system.address_guard import RUN_VARIABLE
from tests.support.depth import scaled
from tests.support.fixtures.docker import document, healthcheck, published
from tests.support.fixtures.docker_engine import ChangingEngine
from tools.launcher.ports import free_ports
from tools.launcher.process import Programs
from tools.launcher.programs import KVCTL
from tools.launcher.routing import http_server
from tools.launcher.waiting import until

STORES = ("kvstore",)
ROUTES = [f"{name}.example" for name in "abcde"]
PROBLEMS = {"paused": "paused", "restarting": "status 3", "unhealthy": "HEALTHCHECK"}
"""The conditions of a container that does not work, each with words from the reason in the status."""


@dataclass(frozen=True)
class Service:
    """A service of the Compose file. Without `label`, its name in the store is derived from its first route."""

    routes: tuple
    scale: int = 1
    label: str = ""


class Deployment:
    """Applies each step to the engine and to the model. A step returns False if it is not possible."""

    def __init__(self, stack, client, endpoint, rng, state_dir):
        self.stack, self.client, self.endpoint, self.rng, self.state_dir = (
            stack,
            client,
            endpoint,
            rng,
            state_dir,
        )
        self.engine, self.reported, self.misrouted = ChangingEngine(), {}, []
        self.services = {}  # the Compose file
        self.routes, self.conditions = {}, {}  # by container
        (self.port,) = free_ports(1)

    async def start(self, labels):
        self.labels = labels
        self.programs = await self.stack.enter_async_context(Programs())
        self.engine_address = await self.stack.enter_async_context(http_server(self.engine.handle))
        self.session = await self.stack.enter_async_context(aiohttp.ClientSession())
        self.notifications = self.stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        self.notifications.bind("")
        asyncio.get_running_loop().add_reader(self.notifications, self._receive)
        self.stack.callback(asyncio.get_running_loop().remove_reader, self.notifications)
        await asyncio.gather(self._start_announcer(), self._start_proxy())
        self.stack.push_async_callback(stop, *(asyncio.create_task(self._visit(route)) for route in ROUTES))
        await self._up({"first": Service(tuple(ROUTES[:2]), label=self.rng.choice(labels))})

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

    async def _create(self, name, compose_name, service):
        async def respond(request):
            if request.host not in service.routes:
                self.misrouted.append(f"{name}, which lists {service.routes}, got {request.host}")
            return web.Response(text=name)

        port = (await self.stack.enter_async_context(http_server(respond))).rpartition(":")[2]
        ports, check = published("127.0.0.1", port=port), healthcheck(interval_s=1, retries=1)
        container = document(
            name, id=self.rng.randbytes(32).hex(), networks={}, ports=ports, healthcheck=check
        )
        container["Config"]["Labels"] = {
            "kvstore.route": ",".join(service.routes),
            "com.docker.compose.project": "firm",
            "com.docker.compose.service": compose_name,
            "com.docker.compose.container-number": name.rpartition("-")[2],
        } | ({"kvstore.service": service.label} if service.label else {})
        self.engine.start(container)
        self.routes[name], self.conditions[name] = service.routes, "working"

    async def _up(self, changes):
        """Does what `docker compose up` does. The new containers become healthy one after another."""
        created = []
        for compose_name, service in changes.items():
            is_recreated = service.routes != self.services.get(compose_name, service).routes
            names = [f"{compose_name}-{number}" for number in range(service.scale)]
            for name in [name for name in self.routes if name.startswith(f"{compose_name}-")]:
                if is_recreated or name not in names:
                    self.engine.remove(name)
                    del self.routes[name], self.conditions[name]
            created += [(name, compose_name, service) for name in names if name not in self.routes]
        self.services |= changes
        for arguments in created:
            await self._create(*arguments)
        for name, *_ in self.rng.sample(created, len(created)):
            self.engine.probe(name, passes=True)
            await asyncio.sleep(self.rng.choice([0, 0.3]))  # Requests arrive, and are held, meanwhile.

    def _changed(self, name, routes):
        return {name: replace(self.services[name], routes=tuple(routes))}

    def _new_service(self, route):
        return {f"new{len(self.services)}": Service((route,), label=self.rng.choice(self.labels))}

    def _giver(self):
        names = [name for name, service in self.services.items() if len(service.routes) > 1]
        if not names:
            return None, None, None
        routes = list(self.services[name := self.rng.choice(names)].routes)
        return name, routes.pop(self.rng.randrange(len(routes))), routes

    async def add(self):
        free = [route for route in ROUTES if not any(route in routes for routes in self.routes.values())]
        if not free:
            return False
        name = self.rng.choice(list(self.services))
        routes = [*self.services[name].routes, free[0]]
        await self._up(self._changed(name, self.rng.sample(routes, len(routes))))

    async def split(self):
        name, route, rest = self._giver()
        if name is None:
            return False
        await self._up(self._changed(name, rest) | self._new_service(route))

    async def move(self):
        name, route, rest = self._giver()
        if name is None or len(self.services) < 2:
            return False
        taker = self.rng.choice([other for other in self.services if other != name])
        await self._up(
            self._changed(name, rest) | self._changed(taker, [*self.services[taker].routes, route])
        )

    async def swap(self):
        if len(self.services) < 2:
            return False
        one, other = self.rng.sample(list(self.services), 2)
        await self._up(
            self._changed(one, self.services[other].routes) | self._changed(other, self.services[one].routes)
        )

    async def scale(self):
        name = self.rng.choice(list(self.services))
        await self._up({name: replace(self.services[name], scale=3 - self.services[name].scale)})

    async def disturb(self):
        names = [name for name, condition in self.conditions.items() if condition == "working"]
        if not names:
            return False
        name = self.rng.choice(names)
        condition = self.conditions[name] = self.rng.choice(list(PROBLEMS))
        if condition == "paused":
            self.engine.pause(name)
        elif condition == "unhealthy":
            self.engine.probe(name, passes=False)
        else:
            for _ in range(2):
                self.engine.exit(name, 3, restarts=True)
                self.engine.start_again(name)
            self.engine.exit(name, 3, restarts=True)

    async def recover(self):
        names = [name for name, condition in self.conditions.items() if condition != "working"]
        if not names:
            return False
        name = self.rng.choice(names)
        condition, self.conditions[name] = self.conditions[name], "working"
        if condition == "paused":
            return self.engine.unpause(name)
        if condition == "restarting":
            self.engine.start_again(name)
        self.engine.probe(name, passes=True)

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

    def _working(self, route):
        return {
            name
            for name, routes in self.routes.items()
            if route in routes and self.conditions[name] == "working"
        }

    async def _status(self):
        details = json.loads(self.reported.get("X_DETAILS", "{}"))
        facts = report.Facts(
            [{"name": "announcer", "state": "ready", "problem": "", "restarts": 0, "details": details}]
        )
        await sources._read_store(self.client, facts)
        return report.build(facts, now_ms=0)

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
            site, working = sites.get(route, {}), self._working(route)
            if (site.get("state") == report.SERVED) != bool(working):
                return f"{working} for {route} in {status}"
            if working and set(site["summary"].split(", ")) != working:
                return f"{working} for {route}, not {site}"
        for route in ROUTES:
            # The visitors take turns in the round robin too, so one round may miss a container.
            if working := self._working(route):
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


async def play(env, tmp_path, seed, steps, labels=("", "", "firm")):
    async with Client(env.endpoint) as client, contextlib.AsyncExitStack() as stack:
        await client.delete("/kvstore/", prefix=True)
        deployment = Deployment(stack, client, env.endpoint, random.Random(seed), tmp_path)
        await deployment.start(labels)
        await deployment.settle()
        for step in steps:
            if await getattr(deployment, step)() is not False:
                print(step, deployment.services, deployment.conditions)
                await deployment.settle()


@pytest.mark.slow
async def test_a_short_history(env, tmp_path):
    await play(env, tmp_path, 0, ["split", "disturb", "recover"], labels=["firm"])


@pytest.mark.deep
@pytest.mark.timeout(400)
@pytest.mark.parametrize("seed", range(scaled(6)))
async def test_generated_history(env, tmp_path, seed):
    rng = random.Random(seed)
    steps = "add split move swap scale disturb disturb recover restart_announcer restart_proxy".split()
    await play(
        env, tmp_path, seed, itertools.chain.from_iterable(rng.sample(steps, len(steps)) for _ in range(3))
    )
