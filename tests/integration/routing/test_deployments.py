"""New versions are deployed, good and bad ones, behind each proxy and under load, as docs/tutorials/deploy.md says. No
request may fail, and bad versions are taken back before they get one."""

import asyncio

import aiohttp
import pytest

from kvstore.client import Client
from tests.support.programs import run_kvctl
from tests.support.routing.backends import CHUNK_INTERVAL_S, CHUNKS, Backend
from tests.support.routing.clients import sending_requests, several_clients
from tools.launcher.proxies import PROXIES, start_proxy
from tools.launcher.waiting import until

STORES = ("kvstore",)
INSTANCES = 2  # of each version
STABLE_S = 1.0
OLD_S = 1.0  # --drain: until every proxy has noticed that an instance is withdrawn


async def never_ready(backend):
    backend.health = 500


async def fails_later(backend):
    await asyncio.sleep(STABLE_S / 2)
    backend.health = 503


async def slow(backend):
    backend.health_after_s = 5.0


async def good(backend):
    """It stays as it is."""


class Load:
    """Repeats long downloads, uploads and WebSocket sessions, and records those that fail."""

    def __init__(self, url, *, keep_alive):
        self._url, self._keep_alive = url, keep_alive
        self.failures = []
        self.done = dict.fromkeys((self.download, self.upload, self.talk), 0)

    async def download(self, session):
        async with session.get(f"{self._url}long") as answer:
            assert (await answer.text()).count("\n") == CHUNKS, answer.status

    async def upload(self, session):
        async def body():
            for _ in range(CHUNKS):
                yield b"part"
                await asyncio.sleep(CHUNK_INTERVAL_S)

        async with session.post(f"{self._url}upload", data=body()) as answer:
            text = await answer.text()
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
                    self.done[kind] += 1
                except (aiohttp.ClientError, OSError, AssertionError, TypeError) as problem:
                    self.failures.append(f"{kind.__name__}: {problem!r}")
                await asyncio.sleep(0.01)


class Deployer:
    """Starts versions, and announces them by files in a folder."""

    def __init__(self, env, folder):
        self.env, self._folder = env, folder
        self.running = {}  # version -> its backends

    async def services(self, command, *words):
        """Runs `kvctl services`. Returns the exit status."""
        words = [f"--endpoints={self.env.endpoint}", "services", command, self.env.service, *words]
        status, _, self.said = await asyncio.to_thread(run_kvctl, words)
        return status

    async def shift(self, *words):
        assert await self.services("shift", *words) == 0, self.said

    async def start(self, version, behaviour=good):
        made = self.running[version] = []
        for number in range(INSTANCES):
            backend = await Backend(self.env.service, f"{version}-{number}").start()
            made.append(backend)
            lines = (
                f"service: {self.env.service}",
                f"id: {backend.instance.id}",
                f"address: {backend.instance.address}",
                f"tags: [{version}]",
                "check: /health",
                "traefik: PathPrefix(`/`)",
            )
            self._file(backend).write_text("\n".join(lines))
        return [asyncio.ensure_future(behaviour(one)) for one in made]

    async def stop(self, version):
        backends = self.running.pop(version)
        for backend in backends:
            self._file(backend).unlink()
        async with Client(self.env.endpoint) as client:

            async def withdrawn():
                return not any([(await client.get(one.instance.key)).kvs for one in backends])

            await until(withdrawn, f"{version} is withdrawn")
        await asyncio.sleep(OLD_S)
        for backend in backends:
            await backend.stop()

    async def deploy(self, version, old, behaviour):
        """Yields when the version has a share of the requests. In the end the old one is gone, or the new one if it was
        not ready in time."""
        await self.shift(f"--tag={version}", "--share=0%")
        behaving = await self.start(version, behaviour)
        words = [f"--ready={INSTANCES}", f"--tag={version}", f"--stable={STABLE_S}s"]
        is_ready = await self.services("wait", *words, f"--timeout={20 if behaviour is good else 3}s") == 0
        await asyncio.gather(*behaving)
        assert is_ready is (behaviour is good), self.said.decode()
        if is_ready:
            await self.shift(f"--tag={version}", "--share=20%")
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
        several_clients(proxy.url, 2) as connected,
        sending_requests(proxy.url, keeps_connection=False) as connecting,
        asyncio.TaskGroup() as group,
    ):
        clients, current = [*connected, connecting], "v0"
        await until(lambda: all(one.names for one in clients), "requests are answered")
        for one in clients:
            one.failures.clear()
        # A reload of nginx closes idle connections, and a client does not repeat a POST that races with that.
        load = Load(proxy.url, keep_alive=kind != "nginx")
        loading = [group.create_task(load.run(each)) for each in load.done]
        for number, behaviour in enumerate(behaviours, start=1):
            version = f"v{number}"
            starts = [len(one.names) for one in clients]
            async for _ in deployer.deploy(version, current, behaviour):
                await has_share(clients, version, 0.2)
                if number == len(behaviours) // 2 + 1:
                    await proxy.reload()
            if behaviour is good:
                current = version
                continue
            heard = {name for one, first in zip(clients, starts, strict=True) for name in one.names[first:]}
            assert not any(name.startswith(f"{version}-") for name in heard), heard
        done = dict(load.done)
        await until(lambda: all(load.done[each] > count for each, count in done.items()), "all kinds go on")
        for task in loading:
            task.cancel()
    assert [one.failures for one in clients if one.failures] == []
    lost = [each for each in load.failures if not (proxy.reload_ends_websockets and each.startswith("talk"))]
    assert lost == []
    await deployer.stop(current)


async def has_share(clients, version, share):
    """Waits until a version has about this share of the answers."""

    def found():
        last = [name for one in clients for name in one.names[-50:]]
        return sum(name.startswith(f"{version}-") for name in last) / len(last)

    await until(lambda: share / 2 <= found() <= 1.5 * share, lambda: f"{share}, it is {found()}")


@pytest.mark.smoke
async def test_a_version_is_deployed_and_a_bad_one_taken_back(env, tmp_path):
    await run_deployments("builtin", env, tmp_path, [good, never_ready])


@pytest.mark.timeout(300)
@pytest.mark.parametrize("kind", PROXIES)
async def test_ten_deployments_and_a_reload_lose_no_request(env, tmp_path, kind):
    behaviours = [good, never_ready, good, fails_later, good, good, slow, good, good, good]
    await run_deployments(kind, env, tmp_path, behaviours)
