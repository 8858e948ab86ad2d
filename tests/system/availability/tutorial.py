"""A server and a fleet that deploy with the Compose file and script of docs/tutorials/deploy.md."""

import asyncio
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import uuid
from pathlib import Path

from tests.system.availability.engines import IMAGE
from tests.system.availability.server import LABELS, Server
from tests.system.availability.site import APPLICATION, Column, Site
from tests.system.availability.visitors import APPLICATION_PORT, Visitors
from tests.system.containers.engine import running_engine
from tests.system.containers.hosts import import_image
from tools.code_blocks import blocks
from tools.launcher.hosts import run_shell
from tools.launcher.programs import require_program
from tools.launcher.waiting import until

PAGE = Path(__file__).parents[3] / "docs/tutorials/deploy.md"
VERSIONS = ("v1", "v2")
REPLICAS = 2  # on each host
LOCAL = "127.0.0.1"


class Recipe:
    """The tutorial's files. Only the list of hosts is changed, and an override file adds the commands, the mounts and
    Traefik's labels. An instance's name is VERSION-ADDRESS."""

    def __init__(self, site, dockers, environment):
        """`dockers` has a function that runs docker for each host's address. `environment` is the script's."""
        self._site, self._dockers, self._environment = site, dockers, environment
        self._first, self._project = next(iter(dockers.values())), site.directory / "shop"

    async def install(self, up_directory):
        """Writes the files, and deploys v1. `up_directory` belongs to the first host's `kvctl up`, which is ready."""
        files = {block.label: block.text for block in blocks(PAGE.read_text())}
        files["deploy.sh"] = files["deploy.sh"].replace(
            f'hosts="{LOCAL}"', f'hosts="{" ".join(self._dockers)}"'
        )
        mounts = [f"{path}:{path}:ro" for path in ("/usr", APPLICATION, self._site.switches)]
        web = {
            "command": self._site.application("${VERSION}-${ADDRESS}", APPLICATION_PORT),
            "volumes": mounts,
            "labels": {name: value for name, value in LABELS.items() if name.startswith("traefik.")},
        }
        worker = {"command": ["sleep", "infinity"], "volumes": mounts, "stop_signal": "SIGKILL"}
        files["compose.override.yaml"] = json.dumps({"services": {"web": web, "worker": worker}})
        self._project.mkdir()
        for name in ("compose.yaml", "compose.override.yaml", ".env", "deploy.sh"):
            (self._project / name).write_text(files[name])
        plugins = Path(self._environment["DOCKER_CONFIG"], "cli-plugins")
        plugins.mkdir(parents=True)
        (plugins / "docker-compose").symlink_to(require_program("compose"))
        for docker in self._dockers.values():
            for version in VERSIONS:
                await docker("tag", IMAGE, f"{IMAGE}:{version}")
        await self._start_kvctl_container(up_directory)
        assert await self.deploy("v1") == 0

    async def _start_kvctl_container(self, up_directory):
        """Starts the container `kvstore`, in which the script runs kvctl. `kvctl up` itself runs on the host."""
        product = self._site.product
        paths = {"/usr", sys.prefix, sys.base_prefix, product.tree, product.bin.parent, up_directory}
        options = [f"--volume={path}:{path}:ro" for path in paths]
        options += ["--network=host", f"--env=PATH={product.bin}:/usr/bin"]
        options += [f"--env=KVCTL_CONFIG={up_directory}/kvctl.yaml"]
        await self._first("run", "-d", "--name=kvstore", *options, IMAGE, "sleep", "infinity")

    async def kvctl(self, *words):
        return await self._first("exec", "kvstore", "kvctl", *words)

    async def start_deployment(self, version):
        script = f"cd {self._project} && exec bash deploy.sh {version}"
        return await self._site.programs.start("shell", ["sh", "-c", script], self._environment)

    async def deploy(self, version):
        """Runs the script, and returns its exit status."""
        return await (await self.start_deployment(version)).wait_exit()

    async def kill_switch(self):
        """Waits until the script has started the switch, and kills that command."""

        async def find():
            processes = await self._first("top", "kvstore", "-o", "pid,args")
            return [int(line.split()[0]) for line in processes.splitlines() if "services switch" in line]

        (pid,) = await until(find, "the switch")
        os.kill(pid, signal.SIGKILL)

    async def assert_only(self, version):
        """Checks that only the replicas and the worker of this version are left on each host, and that all serve."""
        for docker in self._dockers.values():
            images = await docker(
                "ps", "--all", "--filter=label=com.docker.compose.project", "--format={{.Image}}"
            )
            assert images.split() == [f"{IMAGE}:{version}"] * (REPLICAS + 1), images
        assert (self._project / ".env").read_text().startswith(f"VERSION={version}\n")
        await self._site.until_served(REPLICAS * len(self._dockers), version)

    def versions_served(self):
        """Returns the versions that the built-in proxies have served since the visitors began to count."""
        return {name.partition("-")[0] for name in self._site.columns[Column.BUILTIN].served_since(0)}


class TutorialServer(Server):
    """One host, which the script reaches without SSH."""

    async def start(self):
        await super().start(replicas=REPLICAS)

    async def _start_containers(self, names):
        await self.up.wait_line("all parts are ready", 60)
        self.recipe = Recipe(self, {LOCAL: self.engine.docker}, self.engine.environment)
        await self.recipe.install(self.up_directory)


class Host:
    """A host with its own network, name, boot ID and Docker engine, on which `kvctl up` runs."""

    def __init__(self, site, number):
        self._site, self.name, self.address = site, f"host{number}", f"10.0.0.{number}"
        self.up_directory = site.directory / self.name

    async def create(self):
        site, boot_id = self._site, self._site.directory / f"{self.name}.boot_id"
        boot_id.write_text(f"{uuid.uuid4()}\n")
        script = f"""hostname {self.name}; mount -t tmpfs tmpfs /run
            mount --bind {boot_id} /proc/sys/kernel/random/boot_id; echo created; exec sleep infinity"""
        holder = await site.programs.start(
            self.name, ["unshare", "--net", "--mount", "--uts", "sh", "-ec", script]
        )
        await holder.wait_line("created")
        self._enter = ["nsenter", f"--target={holder.pid}", "--net", "--mount", "--uts"]
        link = f"ip link add {self.name} type veth peer name eth0 netns {holder.pid}"
        run_shell(f"{link}; ip link set {self.name} master br0 up")
        run_shell(
            f"ip link set lo up; ip addr add {self.address}/24 dev eth0; ip link set eth0 up",
            enter=self._enter,
        )
        flags = ["--bridge=", "--bip=172.17.0.1/16", "--live-restore=false"]
        self.engine = site.stack.enter_context(running_engine(self._enter, flags))
        import_image(self.engine, IMAGE, shutil.which("true"))

    async def docker(self, *words):
        return await asyncio.to_thread(self.engine.docker, *words)

    async def start_up(self, *flags):
        flags += (f"--dir={self.up_directory}", f"--engine={self.engine.url}", f"--address={self.address}")
        command = [*self._enter, self._site.kvctl, "up", *flags, "--listen=:80"]
        self._up = await self._site.programs.start(f"{self.name} up", command)
        await self._up.wait_line("all parts are ready", 90)

    def token(self):
        environment = os.environ | {"KVCTL_CONFIG": f"{self.up_directory}/kvctl.yaml"}
        return subprocess.check_output([*self._enter, self._site.kvctl, "host", "token"], env=environment)

    async def reboot(self):
        """Stops the containers, which exit without finishing their requests, and `kvctl up`. Then starts both again."""
        await asyncio.to_thread(self.engine.stop)
        await self._up.stop(40)
        await asyncio.to_thread(self.engine.start)
        await self.start_up()


class TutorialFleet(Site):
    """Three hosts. Each request goes to the proxy of one of the `entrances`, as with DNS or a load balancer."""

    async def start(self):
        run_shell(
            "ip link set lo up; ip link add br0 type bridge; ip addr add 10.0.0.100/24 dev br0; ip link set br0 up"
        )
        self.hosts = first, *others = [Host(self, number) for number in (1, 2, 3)]
        for host in self.hosts:
            await host.create()
        await first.start_up()
        (token := self.directory / "token").write_bytes(first.token())
        await asyncio.gather(*(host.start_up(f"--join-file={token}") for host in others))
        environment = first.engine.environment | {"PATH": f"{self._fake_ssh()}:{os.environ['PATH']}"}
        self.recipe = Recipe(self, {host.address: host.docker for host in self.hosts}, environment)
        await self.recipe.install(first.up_directory)
        self.entrances = list(self.hosts)

        async def entrance(visitor):
            return f"{random.choice(self.entrances).address}:80"

        await self.start_traffic({Column.BUILTIN: Visitors(entrance)}, REPLICAS * len(self.hosts))

    def _fake_ssh(self):
        """Returns a directory whose `ssh` connects `docker --host ssh://…` to the engine of the named host."""
        cases = "".join(
            f"{host.address}) exec docker --host {host.engine.url} system dial-stdio;; "
            for host in self.hosts
        )
        (program := self.directory / "bin/ssh").parent.mkdir()
        program.write_text(f"#!/bin/sh\nfor word; do case $word in {cases} esac; done; exit 255\n")
        program.chmod(0o755)
        return program.parent
