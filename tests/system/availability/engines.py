"""Runs the site's containers, with a real Docker engine or with a stand-in for hosts that have none."""

import asyncio
import json
import os
import shutil
import signal

from tests.support.fixtures.docker import document
from tests.support.fixtures.docker_engine import ChangingEngine
from tests.system.availability.visitors import APPLICATION_PORT
from tests.system.containers.engine import running_engine
from tests.system.containers.hosts import import_image
from tools.launcher.ports import free_ports
from tools.launcher.programs import require_program
from tools.launcher.routing import http_server

IMAGE = "shop"


class Docker:
    """A Docker engine with its default bridge. The containers use this host's programs."""

    def __init__(self, site):
        self._site = site
        programs = os.path.dirname(require_program("node"))  # Node.js may be installed outside /usr.
        paths = dict.fromkeys(("/usr", programs, *site.application_paths, site.switches))
        self.mounts = [f"{path}:{path}:ro" for path in paths]

    async def start(self, enter=(), flags=()):
        """Starts dockerd after the command prefix `enter`, with additional flags."""
        flags = ["--bridge=", "--bip=172.17.0.1/16", "--live-restore=false", *flags]
        self._engine = self._site.stack.enter_context(running_engine(enter, flags))
        self.url, self.environment = self._engine.url, self._engine.environment
        import_image(self._engine, IMAGE, shutil.which("true"))

    async def docker(self, *words):
        return await asyncio.to_thread(self._engine.docker, *words)

    async def run(self, name, labels, *options):
        options += tuple(f"--volume={mount}" for mount in self.mounts)
        options += tuple(f"--label={label}={value}" for label, value in labels.items())
        command = self._site.application(name, APPLICATION_PORT)
        await self.docker(
            "run", "-d", f"--name={name}", f"--expose={APPLICATION_PORT}", *options, IMAGE, *command
        )

    async def restart(self, *names):
        await self.docker("restart", *names)

    async def crash(self, name):
        os.kill(int(await self.docker("inspect", "--format={{.State.Pid}}", name)), signal.SIGKILL)

    def write_compose_file(self, version, replicas, labels):
        service = {
            "image": IMAGE,
            "command": self._site.application(version, APPLICATION_PORT),
            "expose": [APPLICATION_PORT],
            "volumes": self.mounts,
            "labels": labels,
            "restart": "unless-stopped",
            "scale": replicas,
        }
        (self._site.directory / "compose.yaml").write_text(json.dumps({"services": {"web": service}}))

    async def compose(self, *words):
        file = f"--file={self._site.directory}/compose.yaml"
        command = [require_program("compose"), "--project-name=shop", file, *words]
        program = await self._site.programs.start("compose", command, self.environment)
        assert await program.wait_exit() == 0, program.tail()


class StandIn:
    """A fake engine with Docker's events, whose containers are processes that use the host's network."""

    def __init__(self, site):
        self._site, self._engine, self._ports, self._processes = site, ChangingEngine(), {}, {}

    async def start(self):
        self.url = f"tcp://{await self._site.stack.enter_async_context(http_server(self._engine.handle))}"

    async def run(self, name, labels):
        port = self._ports[name] = free_ports(1)[0]
        fields = {"exposed": {f"{port}/tcp": {}}, "ports": {}, "networks": {}}
        container = document(name, id=os.urandom(32).hex(), mode="host", **fields)
        container["Config"]["Labels"] = labels
        await self._start_process(name)
        self._engine.start(container)

    async def restart(self, *names):
        for name in names:
            self._processes[name].signal(signal.SIGTERM)
            self._engine.kill(name)
            self._engine.exit(name, await self._processes[name].wait_exit())
            self._engine.send("stop", name)
            await self._start_process(name)
            self._engine.start_again(name)
            self._engine.send("restart", name)

    async def _start_process(self, name):
        command = self._site.application(name, self._ports[name])
        self._processes[name] = await self._site.programs.start(name, command)
