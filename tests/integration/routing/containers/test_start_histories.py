"""Generated starts of containers, with fake engines and the real store, announcer and built-in proxy.

The histories vary, independently, when an application listens, when it begins to respond correctly, and when probes
run. Invariant: a container gets traffic exactly while starts.py says so.
"""

import asyncio
import contextlib
import json
import random
import time
from datetime import timedelta

import aiohttp
import pytest
from aiohttp import web

from kvstore.catalog.address_guard import RUN_VARIABLE
from tests.integration.routing.containers.starts import DOCKER, END_S, ENGINES, PODMAN, Rule, generate
from tests.support.depth import scaled
from tests.support.fixtures.docker import document
from tests.support.fixtures.docker_engine import ChangingEngine, PodmanEngine
from tools.launcher.ports import free_ports
from tools.launcher.routing import http_server
from tools.launcher.waiting import until

STORES = ("kvstore",)
RUNS = 3
"""The histories run in real time, which a stalled host can spoil. A start must therefore go wrong in this many runs."""
STAGGER_S, VISIT_PAUSE_S = 0.2, 0.4


class Host:
    """An engine with its announcer. Each container has its own site behind the proxy of `session`."""

    def __init__(self, kind, seed, session):
        self.kind, self.name, self.session = kind, f"{kind}-{seed}", session
        self.engine = PodmanEngine() if kind == PODMAN else ChangingEngine()
        # Otherwise each event would move the engine's clock ahead of the announcer's.
        self.engine.advance = lambda seconds: None
        self.rng, self.tested_rules = random.Random(self.name), set()

    async def _handle(self, request):
        response = await self.engine.handle(request)
        if request.path.endswith("/info"):
            return web.json_response(json.loads(response.text) | {"Name": self.name})
        if request.path.endswith("/version") and self.kind == DOCKER:
            return web.json_response({"Version": "28.0.4", "ApiVersion": "1.48"})
        return response

    def _start_container(self, port, healthcheck=None, has_check=False):
        name = f"{self.name}-{port}"
        container = document(
            name,
            id=self.rng.randbytes(32).hex(),
            healthcheck=healthcheck,
            networks={"front": {"IPAddress": "127.0.0.1"}},
            exposed={f"{port}/tcp": {}},
        )
        check = {"kvstore.check": "/health"} if has_check else {}
        container["Config"]["Labels"] = {"kvstore.route": f"{name}.example", **check}
        self.engine.start(container)
        return name

    async def _visit(self, name):
        """Returns whether a request has reached the application, and a description of the response."""
        async with self.session.post("/", headers={"Host": f"{name}.example"}) as response:
            text = await response.text()
            return text in ("working", "warming up"), f"{response.status} {text.strip()[:60]}"

    async def _wait_for_announcer(self):
        async def respond(request):
            return web.Response(text="working")

        async def is_served():
            return (await self._visit(name))[0]

        (port,) = free_ports(1)
        async with http_server(respond, port):
            name = self._start_container(port)
            await until(is_served, f"the first site of {self.name}", timeout_s=60)
            self.engine.remove(name)

    async def _play(self, start, delay_s):
        """Starts a container under traffic. Returns a description of the first wrong response, or None."""

        def now():
            return time.monotonic() - began

        async def respond(request):
            if now() < start.works_at:
                return web.Response(status=500, text="warming up")
            return web.Response(text="working")

        async def run_container():
            # The fake Podman has already run its probe at 0.
            for at in sorted([start.listens_at, *(at for at in start.probes if 0 < at < END_S)]):
                await asyncio.sleep(at - now())
                if at == start.listens_at:
                    await stack.enter_async_context(http_server(respond, port))
                else:
                    self.engine.probe(name, passes=at >= start.works_at)

        async def visit():
            await asyncio.sleep(start.listens_at - now())
            while (sent_at := now()) < END_S:
                got_traffic, response = await self._visit(name)
                if rule := start.binding_rule(sent_at, min(now(), start.probes[-1])):
                    self.tested_rules.add(rule)
                    if got_traffic != rule.gets_traffic:
                        return f"got '{response}' at {sent_at:.1f} s, although {rule.reason}: {start}"
                    if rule is Rule.HEALTHY:
                        break
                await asyncio.sleep(VISIT_PAUSE_S)
            return None

        await asyncio.sleep(delay_s)
        (port,) = free_ports(1)
        began, started_at = time.monotonic(), self.engine.now - timedelta(seconds=start.skipped_s)
        name = self._start_container(port, start.healthcheck(), start.has_check)
        self.engine.containers[name]["State"]["StartedAt"] = started_at.isoformat()
        async with contextlib.AsyncExitStack() as stack:
            _, problem = await asyncio.gather(run_container(), visit())
            self.engine.remove(name)
        return problem

    async def find_problems(self, env):
        """Plays the generated starts concurrently, and describes those that went wrong in every run."""
        starts = generate(self.rng, self.kind)
        async with http_server(self._handle) as address:
            command = [*env.kvctl_command, "announce", "docker", f"--engine=tcp://{address}"]
            # As a part of `kvctl up`, the announcer checks by default whether a container listens.
            variables = {"KVCTL_ENDPOINTS": env.endpoint, RUN_VARIABLE: "run"}
            await env.programs.start(self.name, command, variables)
            await self._wait_for_announcer()
            for _ in range(RUNS):
                results = await asyncio.gather(
                    *(self._play(start, number * STAGGER_S) for number, start in enumerate(starts))
                )
                starts = [start for start, problem in zip(starts, results) if problem]
                problems = list(filter(None, results))
                print(
                    f"{self.name}: {len(problems)} of {len(results)} starts went wrong", *problems, sep="\n"
                )
                if not problems:
                    break
        return problems


@pytest.mark.deep
@pytest.mark.timeout(200)
@pytest.mark.parametrize(
    "seed",
    [pytest.param(seed, marks=pytest.mark.deep if seed else pytest.mark.slow) for seed in range(scaled(3))],
)
async def test_generated_starts(env, tmp_path, seed):
    # Without holding, each response shows whether the container gets traffic at that moment.
    options = ["--listen=127.0.0.1:0", "--hold=0s", f"--state-dir={tmp_path}"]
    proxy = await env.kvctl("proxy", "route", "builtin", *options)
    address = (await proxy.wait_line(r"listening on (127\.0\.0\.1:\d+)"))[1]
    async with aiohttp.ClientSession(f"http://{address}") as session:
        hosts = [Host(kind, seed, session) for kind in ENGINES]
        found = await asyncio.gather(*(host.find_problems(env) for host in hosts))
    assert not any(found), "\n".join(problem for problems in found for problem in problems)
    tested_rules = {rule for host in hosts for rule in host.tested_rules}
    assert tested_rules >= {Rule.NEXT_PROBE_SOON, Rule.NEXT_PROBE_LATE, Rule.CHECK_OVERRIDES, Rule.FAILED}
