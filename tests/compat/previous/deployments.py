"""The seeded deployments that run on both builds.

steps() yields the name of each step and a coroutine function that performs it. servers(url) returns the instances
that may respond to one of `urls`. An instance responds with its name, which is VERSION-REPLICA.
"""

import asyncio
import itertools
from fnmatch import fnmatch
from functools import partial

from kvstore.catalog.address_guard import RUN_VARIABLE
from tests.support.fixtures.docker import healthcheck
from tests.support.routing.compose import ROUTES, Project
from tests.support.routing.instances import name_responder
from tests.support.routing.site_proxies import SITE_PROXIES
from tools.launcher.routing import http_server


class Site:
    """A host with sticky sessions and routes that cover each other, whose instances run `kvctl announce`."""

    sticky_routers = ("builtin", "caddy")
    concurrency = 4
    """The number of histories that may run at a time. Each has its own host and services."""
    plans = (
        *itertools.product(("roll", "standby", "canary"), ("same-routes", "add-route", "drop-route")),
        ("move", "route"),
    )
    """Every seed covers each kind of release with each change of the routes. The seed decides the rest."""

    @staticmethod
    def routers(plan):
        """Returns the routers for a plan. Caddy's template has no weights, so a canary's split would be rejected."""
        return tuple(name for name in SITE_PROXIES if name != "caddy" or "canary" not in plan)

    def __init__(self, stack, rng, env, number):
        self.stack, self.rng, self.env, self.plan = stack, rng, env, self.plans[number]
        self.service, host = f"site{number}", f"www.site{number}.example"
        paths = rng.sample([f"{host}/api", f"{host}/api/v2", f"{host}/cart"], 2)
        self.routes = [rng.choice([host, host, host.replace("www", "*")]), *paths]
        self.urls = [f"{prefix}/page" for prefix in (host, *paths)]
        self.listed, self.announcers, self.drained, self.percent = {}, {}, set(), None
        self.pause_s = 0.01 if "move" in self.plan else 0.15  # between requests; a move is over in a moment

    def servers(self, url):
        covering = {route for route in self.routes if fnmatch(url, f"{route}/*")}
        ready = {name for name, routes in self.listed.items() if covering & set(routes)} - self.drained
        return (ready - {"v2-a"} or ready) if self.percent == 0 else ready

    @property
    def has_split(self):
        return bool(self.percent) and len(self.listed) > 1

    def steps(self):
        kind, change = self.plan
        count = self.rng.randint(1, 2) + (change == "drop-route")
        routes = self.routes[:count]
        next_routes = self.routes[: count + {"add-route": 1, "drop-route": -1}.get(change, 0)]
        yield "start", partial(self._announce, self.service, routes, "v1-a", "v1-b")
        if kind == "move":
            route, successor = self.rng.choice(routes), f"{self.service}-next"
            yield "claim-route", partial(self._announce, successor, [route], "v2-a")
            for target in (successor, self.service):
                yield "move-route", partial(self._kvctl, "services", "release", route, f"--to={target}")
            return
        percent = {"standby": 0, "canary": self.rng.choice([10, 75, 90])}.get(kind)
        yield f"{kind}-{change}", partial(self._release, next_routes, percent)
        if change == "same-routes" and kind != "standby":
            replica = self.rng.choice(["v1-a", "v1-b"])
            yield "drain", partial(self._drain, replica)
            yield "undo-drain", partial(self._drain, replica, "--undo")
        if kind == "roll" or change == "same-routes":
            yield f"finish-{kind}-{change}", partial(self._stop, "v1-a", "v1-b")
            if change == "drop-route":
                yield "expire-claim", partial(asyncio.sleep, 3)

    async def _kvctl(self, *words):
        kvctl = await self.env.kvctl("kvctl", *words)
        assert await asyncio.wait_for(kvctl.wait_exit(), 60) == 0, kvctl.tail()

    async def _announce(self, service, routes, *names):
        for name in names:
            address = await self.stack.enter_async_context(http_server(name_responder(name)))
            flags = [f"--id={name}", f"--tag={name.partition('-')[0]}", f"--address={address}", "--sticky"]
            flags += [f"--route={route}" for route in routes]
            self.announcers[name] = await self.env.kvctl(name, "announce", service, "--ttl=30s", *flags)
            self.stack.push_async_callback(self.announcers[name].stop)
            self.listed[name] = routes
        for name in names:
            await self.announcers[name].wait_line("ready after", 60)

    async def _release(self, routes, percent):
        shift = partial(self._kvctl, "services", "shift", self.service, "--tag=v2")
        self.percent = percent
        if percent is not None:  # A version can get a larger share only once it runs.
            await shift("--share=0%")
        await self._announce(self.service, routes, "v2-a")
        if percent:
            await shift(f"--share={percent}%")

    async def _drain(self, name, *flags):
        await self._kvctl("drain", f"{self.service}/{name}", *flags)
        self.drained ^= {name}

    async def _stop(self, *names):
        for name in names:
            await self.announcers[name].stop()
            del self.listed[name]


class Containers(Project):
    """A Compose project behind the built-in proxy, with a HEALTHCHECK that has Docker's default interval."""

    sticky_routers, concurrency, has_split = (), 1, False
    plans = (("add", "split", "move", "swap", "scale", "disturb", "restart", "restart_with_early_probe"),)
    urls = tuple(f"{route}/" for route in ROUTES)
    pause_s = 0.01
    check = healthcheck(retries=1, start_period_s=60)

    @staticmethod
    def routers(plan):
        return ("builtin",)

    def __init__(self, stack, rng, env, number):
        super().__init__(stack, rng)
        self.env, self.plan = env, self.plans[number]

    def network(self, port):
        return {"networks": {"front": {"IPAddress": "127.0.0.1"}}, "exposed": {f"{port}/tcp": {}}}

    def servers(self, url):
        return self.working(url.removesuffix("/"))

    def steps(self):
        # Moves and swaps need several routes and services.
        for name in ("start", "add", "add", "split", *self.rng.sample(self.plan, len(self.plan))):
            yield name.replace("_", "-"), getattr(self, name)
            if name == "disturb":
                yield "recover", self.recover
            elif name.startswith("restart"):
                yield "pass-probes", self.pass_probes

    async def start(self):
        engine = await self.stack.enter_async_context(http_server(self.engine.handle))
        command = [*self.env.kvctl_command, "announce", "docker", f"--engine=tcp://{engine}"]
        # As a part of `kvctl up`, the announcer checks by default whether a container listens.
        variables = {"KVCTL_ENDPOINTS": self.env.endpoint, RUN_VARIABLE: "run"}
        announcer = await self.env.programs.start("announcer", command, variables)
        self.stack.push_async_callback(announcer.stop)
        await super().start()

    async def restart(self, has_early_probe=False):
        """Restarts the containers of a service, whose application takes a moment to listen."""
        service = self.rng.choice(list(self.services))
        for name in [name for name in self.routes if name.startswith(f"{service}-")]:
            server, respond, port = self.applications[name]
            self.engine.stop(name)
            await server.aclose()
            self.engine.start_again(name)
            if has_early_probe:
                self.engine.probe(name, passes=False)
            await asyncio.sleep(self.rng.uniform(0.2, 0.6))
            await server.enter_async_context(http_server(respond, port))

    async def restart_with_early_probe(self):
        await self.restart(has_early_probe=True)

    async def pass_probes(self):
        for name in self.routes:
            self.engine.probe(name, passes=True)
