"""Each web server becomes ready, survives slow pages and reloads, restarts without an error, and leaves no process."""

import asyncio
import contextlib
import json
import os
import re
import signal
from pathlib import Path

import aiohttp
import pytest

from tests.integration.routing.applications.programs import WEB_SERVERS, Reload
from tools.launcher.ports import free_ports
from tools.launcher.programs import require_program
from tools.launcher.waiting import until

STORES = ("kvstore",)
IN_CI = ("gunicorn", "npm-start")
ROUNDS = 7  # more than the default of --flips


class Site:
    """A web server with its announcer, and a visitor of the proxy."""

    def __init__(self, env, server, form, directory, session):
        self._env, self._server, self._form, self._directory, self._session = (
            env,
            server,
            form,
            directory,
            session,
        )
        self._port = free_ports(1)[0]
        self._service = f"site{self._port}"
        self._host = f"{self._service}.example"
        self.version = ""
        self.announcer = None

    def save(self, version):
        """Writes the files that differ in this version."""
        self.version = version
        for name, text in self._server.files.items():
            if "VERSION" in text or not (self._directory / name).exists():
                (self._directory / name).write_text(self._filled(text))

    def _filled(self, text):
        return (
            text.replace("VERSION", self.version).replace("PORT", str(self._port)).replace("SITE", self._host)
        )

    async def deploy(self, version):
        """Starts a version in place of the running one."""
        self.version = version
        command = [
            "env",
            "-C",
            str(self._directory),
            f"RELEASE={version}",
            *self._filled(self._server.command).split(),
        ]
        fields = {"address": f":{self._port}", "route": self._host, "check": "/"}
        if self._form == "command":
            if self.announcer:
                await self.announcer.stop(timeout_s=30)
            flags = [f"--{name}={value}" for name, value in fields.items()]
            self.announcer = await self._env.kvctl(version, "announce", self._service, *flags, "--", *command)
            seen = 0
        else:
            folder = self._directory / "services"
            folder.mkdir(exist_ok=True)
            seen = len(self.announcer.lines) if self.announcer else 0
            (folder / "site.yaml").write_text(
                json.dumps({"service": self._service, "command": command, **fields})
            )
            self.announcer = self.announcer or await self._env.kvctl(
                version, "announce", "folder", str(folder)
            )
        self.pid = int((await self.announcer.wait_line(r"started env, pid (\d+)", start=seen))[1])
        await self.announcer.wait_line("ready after", start=seen)

    async def request(self, path="/", method="GET"):
        async with self._session.request(method, path, headers={"Host": self._host}) as response:
            return await response.text()

    async def until_served(self, version):
        async def is_served():
            return await self.request() == version

        await until(is_served, lambda: f"{version}\n{self.announcer.tail()}")

    def logged(self, pattern):
        return [line for line in self.announcer.lines if re.search(pattern, line)]

    def processes(self):
        """Returns the IDs of the processes that run in the site's directory."""
        found = set()
        for link in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if (link / "cwd").readlink() == self._directory:
                    found.add(int(link.name))
        return found


@pytest.fixture
async def site(env, name, form, tmp_path):
    server = WEB_SERVERS[name]
    if "app.js" in server.files:
        require_program(server.command.split()[0])
    proxy = await env.kvctl("proxy", "route", "builtin", "--listen=127.0.0.1:0")
    async with aiohttp.ClientSession(f"http://{(await proxy.wait_line('listening on (.*)'))[1]}") as session:
        site = Site(env, server, form, tmp_path, session)
        yield site
    for pid in site.processes():
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


async def visit_slow_pages(site):
    for _ in range(ROUNDS):
        assert await site.request("/slow") == await site.request() == site.version
        await asyncio.sleep(0.3)  # A check passes between the pages.
    assert site.logged("withdrawing|Broken ?[Pp]ipe") == []


async def reload_code(site, reload):
    for number in range(ROUNDS):
        await asyncio.sleep(1.5)  # Django polls its files once per second.
        site.save(f"edit{number}")
        if reload is Reload.ON_SIGHUP:
            os.kill(site.pid, signal.SIGHUP)
        await site.until_served(site.version)
    # Flap damping would have withheld the instance for 10 s after the last reload.
    assert site.logged("flapping.* 10 s") == []


async def restart_during_posts(site):
    served, old_processes = site.version, site.processes()
    deployment = asyncio.create_task(site.deploy("restarted"))
    responses = []
    while not deployment.done():
        responses.append(await site.request(method="POST"))
    await deployment
    assert {*responses, await site.request(method="POST")} == {served}
    assert old_processes and not old_processes & site.processes()


@pytest.mark.timeout(240)
@pytest.mark.parametrize("form", ["command", "file"])
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.slow if name in IN_CI else pytest.mark.deep)
        for name in WEB_SERVERS
    ],
)
async def test_web_server_with_default_settings(site, name):
    site.save("first")
    await site.deploy("first")
    await site.until_served("first")
    await visit_slow_pages(site)
    if (reload := WEB_SERVERS[name].reload) is not Reload.NEVER:
        await reload_code(site, reload)
    await restart_during_posts(site)
    await site.announcer.stop(timeout_s=30)
    assert site.processes() == set()
    assert site.logged("killed|already in use") == []
