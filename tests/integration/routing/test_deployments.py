"""Deploys good and bad versions behind each proxy under load, as described in docs/tutorials/deploy.md.

No request may fail, and a bad version must be rolled back before it receives any request."""

import asyncio

import aiohttp
import pytest

from kvstore.client import Client
from tests.support.programs import run_kvctl
from tests.support.routing.backends import CHUNK_INTERVAL_S, CHUNKS, Backend
from tests.support.routing.clients import sending_requests, several_clients
from tests.support.routing.traffic_proxies import ALL_PROXIES, start_proxy
from tools.launcher.waiting import until

STORES = ("kvstore",)
INSTANCES = 2  # per version
STABLE_S = 1.0
DRAIN_S = 1.0  # imitates --drain: the time for every proxy to notice a withdrawal


async def never_ready(backend):
    backend.health = 500


async def fails_later(backend):
    await asyncio.sleep(STABLE_S / 2)
    backend.health = 503


async def slow(backend):
    backend.health_after_s = 5.0


async def good(backend):
    """Leaves the backend healthy."""


class Load:
    """Repeats long downloads, uploads and WebSocket sessions, and records those that fail."""

    def __init__(self, url, *, keep_alive):
        self._url, self._keep_alive = url, keep_alive
        self.failures = []
        self.success_counts = dict.fromkeys((self.download, self.upload, self.talk), 0)

    async def download(self, session):
        async with session.get(f"{self._url}long") as response:
            assert (await response.text()).count("\n") == CHUNKS, response.status

    async def upload(self, session):
        async def body():
            for _ in range(CHUNKS):
                yield b"part"
                await asyncio.sleep(CHUNK_INTERVAL_S)

        async with session.post(f"{self._url}upload", data=body()) as response:
            text = await response.text()
            assert text.endswith(f" {4 * CHUNKS}"), text

    async def talk(self, session):
        async with session.ws_connect(f"{self._url}socket") as websocket:
            for _ in range(CHUNKS):
                await websocket.send_str("hello")
                await websocket.receive_str(timeout=10)
                await asyncio.sleep(CHUNK_INTERVAL_S)

    async def run(self, kind):
        async with aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(force_close=not self._keep_alive)
        ) as session:
            while True:
                try:
                    await kind(session)
                    self.success_counts[kind] += 1
                except (aiohttp.ClientError, OSError, AssertionError, TypeError) as problem:
                    self.failures.append(f"{kind.__name__}: {problem!r}")
                await asyncio.sleep(0.01)


class Deployer:
    """Starts the instances of a version, and announces them through files in a directory."""

    def __init__(self, env, folder):
        self.env, self._folder = env, folder
        self.running = {}  # version -> its backends

    async def services(self, command, *words):
        """Runs `kvctl services`. Returns the exit status."""
        words = [f"--endpoints={self.env.endpoint}", "services", command, self.env.service, *words]
        status, _, self.stderr = await asyncio.to_thread(run_kvctl, words)
        return status

    async def shift(self, *words):
        assert await self.services("shift", *words) == 0, self.stderr

    async def start(self, version, behaviour=good):
        backends = self.running[version] = []
        for number in range(INSTANCES):
            backend = await Backend(self.env.service, f"{version}-{number}").start()
            backends.append(backend)
            lines = (
                f"service: {self.env.service}",
                f"id: {backend.instance.id}",
                f"address: {backend.instance.address}",
                f"tags: [{version}]",
                "check: /health",
            )
            self._file(backend).write_text("\n".join(lines))
        return [asyncio.ensure_future(behaviour(backend)) for backend in backends]

    async def stop(self, version):
        backends = self.running.pop(version)
        for backend in backends:
            self._file(backend).unlink()
        async with Client(self.env.endpoint) as client:

            async def is_withdrawn():
                return not any([(await client.get(backend.instance.key)).kvs for backend in backends])

            await until(is_withdrawn, f"{version} is withdrawn")
        await asyncio.sleep(DRAIN_S)
        for backend in backends:
            await backend.stop()

    async def deploy(self, version, old, behaviour, percent):
        """Deploys a version, and yields once when it has `percent` of the traffic.

        If the version becomes ready in time, it replaces `old`. Otherwise it is stopped, and the generator does not
        yield."""
        await self.shift(f"--tag={version}", "--share=0%")
        behaviour_tasks = await self.start(version, behaviour)
        words = [f"--ready={INSTANCES}", f"--tag={version}", f"--stable={STABLE_S}s"]
        is_ready = await self.services("wait", *words, f"--timeout={20 if behaviour is good else 3}s") == 0
        await asyncio.gather(*behaviour_tasks)
        assert is_ready is (behaviour is good), self.stderr.decode()
        if is_ready:
            await self.shift(f"--tag={version}", f"--share={percent}%")
            yield
            await self.shift(f"--tag={version}", "--share=100%")
        await self.stop(old if is_ready else version)
        await self.shift("--undo")

    def _file(self, backend):
        return self._folder / f"{backend.instance.id}.yaml"


async def run_deployments(kind, env, folder, behaviours):
    proxy = await start_proxy(kind, env, folder)
    services = folder / "services"
    services.mkdir()
    await env.kvctl("agent", "announce", "folder", str(services), "--interval=100ms")
    deployer = Deployer(env, services)
    await deployer.start("v0")
    async with (
        several_clients(proxy.url, 2) as keep_alive_clients,
        sending_requests(proxy.url, keeps_connection=False) as one_shot_client,
        asyncio.TaskGroup() as group,
    ):
        clients, current_version = [*keep_alive_clients, one_shot_client], "v0"
        await until(lambda: all(client.names for client in clients), "requests are answered")
        for client in clients:
            client.failures.clear()
        # A reload of nginx closes idle connections, and a client does not retry a POST that races with the close.
        load = Load(proxy.url, keep_alive=kind != "nginx")
        load_tasks = [group.create_task(load.run(session_kind)) for session_kind in load.success_counts]
        for number, behaviour in enumerate(behaviours, start=1):
            version = f"v{number}"
            start_offsets = [len(client.names) for client in clients]
            percent = 0 if kind == "caddy" else 20  # Its template has no weights, so a split is rejected.
            async for _ in deployer.deploy(version, current_version, behaviour, percent):
                if percent:
                    await until_share(clients, version, percent / 100)
                if number == len(behaviours) // 2 + 1:
                    await proxy.reload()
            if behaviour is good:
                current_version = version
                continue
            responders = {
                name
                for client, first in zip(clients, start_offsets, strict=True)
                for name in client.names[first:]
            }
            assert not any(name.startswith(f"{version}-") for name in responders), responders
        success_counts = dict(load.success_counts)
        await until(
            lambda: all(load.success_counts[name] > count for name, count in success_counts.items()),
            "more of each load",
        )
        for task in load_tasks:
            task.cancel()
    assert [client.failures for client in clients if client.failures] == []
    unexpected_failures = [
        text for text in load.failures if not (proxy.reload_ends_websockets and text.startswith("talk"))
    ]
    assert unexpected_failures == []
    await deployer.stop(current_version)


async def until_share(clients, version, share):
    """Waits until about the fraction `share` of the recent responses comes from this version."""

    def fraction():
        recent_responders = [name for client in clients for name in client.names[-50:]]
        return sum(name.startswith(f"{version}-") for name in recent_responders) / len(recent_responders)

    await until(lambda: share / 2 <= fraction() <= 1.5 * share, lambda: f"{share}, not {fraction()}")


@pytest.mark.slow
async def test_a_version_is_deployed_and_a_bad_one_rolled_back(env, tmp_path):
    await run_deployments("builtin", env, tmp_path, [good, never_ready])


@pytest.mark.deep
@pytest.mark.timeout(300)
@pytest.mark.parametrize("kind", ALL_PROXIES)
async def test_ten_deployments_and_a_reload_lose_no_request(env, tmp_path, kind):
    behaviours = [good, never_ready, good, fails_later, good, good, slow, good, good, good]
    await run_deployments(kind, env, tmp_path, behaviours)
