"""Generates the changes of a Compose project, on a fake engine whose containers are real web servers."""

import asyncio
import contextlib
from dataclasses import dataclass, replace

from aiohttp import web

from tests.support.fixtures.docker import document, healthcheck, published
from tests.support.fixtures.docker_engine import ChangingEngine
from tools.launcher.ports import free_ports
from tools.launcher.routing import http_server

ROUTES = [f"{name}.example" for name in "abcde"]
PROBLEMS = {"paused": "paused", "restarting": "status 3", "unhealthy": "HEALTHCHECK"}
"""The conditions of a container that does not work, each with words from the reason in the status."""


@dataclass(frozen=True)
class Service:
    """A service of the Compose file. Without `label`, its name in the store is derived from its first route."""

    routes: tuple
    scale: int = 1
    label: str = ""


class Project:
    """Applies each step to the engine and to the model. A step returns False if it is not possible."""

    check = healthcheck(interval_s=1, retries=1)

    def __init__(self, stack, rng, labels=("", "", "firm"), engine=ChangingEngine):
        self.stack, self.rng, self.labels = stack, rng, labels
        self.engine, self.misrouted = engine(), []
        self.services = {}  # the Compose file
        self.routes, self.conditions, self.applications = {}, {}, {}  # by container

    async def start(self):
        await self._up({"first": Service(tuple(ROUTES[:2]), label=self.rng.choice(self.labels))})

    def network(self, port):
        """Returns the arguments of document() that make a container reachable at a loopback port."""
        return {"networks": {}, "ports": published("127.0.0.1", port=str(port))}

    async def _create(self, name, compose_name, service):
        async def respond(request):
            if request.host not in service.routes:
                self.misrouted.append(f"{name}, which lists {service.routes}, got {request.host}")
            return web.Response(text=name)

        (port,) = free_ports(1)
        server = await self.stack.enter_async_context(contextlib.AsyncExitStack())
        self.applications[name] = server, respond, port
        await server.enter_async_context(http_server(respond, port))
        container = document(
            name, id=self.rng.randbytes(32).hex(), healthcheck=self.check, **self.network(port)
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

    def working(self, route):
        return {
            name
            for name, routes in self.routes.items()
            if route in routes and self.conditions[name] == "working"
        }
