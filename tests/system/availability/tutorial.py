"""A server that deploys with the unchanged Compose file and script of docs/tutorials/deploy.md."""

import json
import os
import signal
import sys
from pathlib import Path

from tests.system.availability.engines import IMAGE
from tests.system.availability.server import LABELS, Server
from tests.system.availability.visitors import APPLICATION_PORT
from tools.code_blocks import blocks
from tools.launcher.programs import require_program
from tools.launcher.waiting import until

PAGE = Path(__file__).parents[3] / "docs/tutorials/deploy.md"
VERSIONS = ("v1", "v2")


class TutorialServer(Server):
    """An override file adds the application's command and mounts, and Traefik's labels."""

    async def start(self):
        await super().start(replicas=2)

    async def _start_containers(self, names):
        files = {block.label: block.text for block in blocks(PAGE.read_text())}
        web = {
            "command": self.application("${VERSION}", APPLICATION_PORT),
            "expose": [APPLICATION_PORT],
            "volumes": self.engine.mounts,
            "labels": {name: value for name, value in LABELS.items() if name.startswith("traefik.")},
        }
        files |= {"compose.override.yaml": json.dumps({"services": {"web": web}}), ".env": "VERSION=v1\n"}
        self._project = self.directory / "shop"
        self._project.mkdir()
        for name in ("compose.yaml", "compose.override.yaml", ".env", "deploy.sh"):
            (self._project / name).write_text(files[name])
        plugins = Path(self.engine.environment["DOCKER_CONFIG"], "cli-plugins")
        plugins.mkdir(parents=True)
        (plugins / "docker-compose").symlink_to(require_program("compose"))
        for version in VERSIONS:
            await self.engine.docker("tag", IMAGE, f"{IMAGE}:{version}")
        await self._start_kvctl_container()
        assert await (await self._shell("docker compose up -d")).wait_exit() == 0

    async def _start_kvctl_container(self):
        """Starts the container `kvstore`, in which the script runs kvctl. `kvctl up` itself runs on the host."""
        self.up_directory.mkdir(exist_ok=True)
        paths = {"/usr", sys.prefix, sys.base_prefix, self.product.bin.parent, self.up_directory}
        options = [f"--volume={path}:{path}:ro" for path in paths]
        options += [
            f"--volume={self.engine.url.removeprefix('unix://')}:/var/run/docker.sock",
            "--network=host",
        ]
        options += [
            f"--env=PATH={self.product.bin}:/usr/bin",
            f"--env=KVCTL_CONFIG={self.up_directory}/kvctl.yaml",
        ]
        await self.engine.docker("run", "-d", "--name=kvstore", *options, IMAGE, "sleep", "infinity")

    async def _shell(self, command):
        script = f"cd {self._project} && exec {command}"
        return await self.programs.start("shell", ["sh", "-c", script], self.engine.environment)

    async def start_deployment(self, version):
        return await self._shell(f"sh deploy.sh {version}")

    async def deploy(self, version):
        """Runs the script, and returns its exit status."""
        return await (await self.start_deployment(version)).wait_exit()

    async def kill_switch(self):
        """Waits until the script has started the switch, and kills that command."""

        async def find():
            processes = await self.engine.docker("top", "kvstore", "-o", "pid,args")
            return [int(line.split()[0]) for line in processes.splitlines() if "services switch" in line]

        (pid,) = await until(find, "the switch")
        os.kill(pid, signal.SIGKILL)

    async def assert_only(self, version):
        """Checks that only two replicas of this version are left, and that both serve."""
        images = await self.engine.docker(
            "ps", "--all", "--filter=label=kvstore.route", "--format={{.Image}}"
        )
        assert images.split() == [f"{IMAGE}:{version}"] * 2, images
        assert (self._project / ".env").read_text() == f"VERSION={version}\n"
        await self.until_served(2, version)
