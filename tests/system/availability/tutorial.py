"""A server and a fleet on which `kvctl deploy` applies the Compose file of docs/tutorials/deploy.md."""

import asyncio
import json
import os
import random
import re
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

PAGE = Path(__file__).parents[3] / "docs/tutorials/deploy.md"
VERSIONS = ("v1", "v2")
REPLICAS = 2  # on each host
LOCAL = "127.0.0.1"


class Recipe:
    """The tutorial's Compose file. Only the list of hosts is changed, and an override file adds the commands, the
    mounts and Traefik's labels. An instance's name is VERSION-ADDRESS."""

    def __init__(self, site, dockers, environment):
        """`dockers` has a function that runs docker for each host's address. `environment` is that of kvctl."""
        self._site, self._dockers, self._environment = site, dockers, environment
        self._first, self._project = next(iter(dockers.values())), site.directory / "shop"

    async def install(self, up_directories):
        """Writes the files, and deploys v1. `up_directories` belong to the hosts' `kvctl up`, which are ready."""
        (text,) = [block.text for block in blocks(PAGE.read_text()) if block.label == "compose.yaml"]
        if LOCAL in self._dockers:
            text = re.sub("x-hosts: .*", "", text)
        switches = self._site.switches
        mounts = [f"{path}:{path}:ro" for path in ("/usr", APPLICATION, switches)]
        web = {
            "command": self._site.application("${VERSION}-${ADDRESS}", APPLICATION_PORT),
            "volumes": mounts,
            "labels": {name: value for name, value in LABELS.items() if name.startswith("traefik.")},
        }
        work = f"test ! -e {switches}/${{VERSION}}-worker.crashes && exec sleep infinity"
        worker = {"command": ["sh", "-c", work], "volumes": mounts, "stop_signal": "SIGKILL"}
        services = {"web": web, "worker": worker, "migrate": {"command": ["true"]}}
        self._project.mkdir()
        (self._project / "compose.yaml").write_text(text)
        (self._project / "compose.override.yaml").write_text(json.dumps({"services": services}))
        plugins = Path(self._environment["DOCKER_CONFIG"], "cli-plugins")
        plugins.mkdir(parents=True)
        (plugins / "docker-compose").symlink_to(require_program("compose"))
        for docker, directory in zip(self._dockers.values(), up_directories, strict=True):
            for version in VERSIONS:
                await docker("tag", IMAGE, f"{IMAGE}:{version}")
            await self._start_kvctl_container(docker, directory)
        assert await self.deploy("v1") == 0

    async def _start_kvctl_container(self, docker, up_directory):
        """Starts the container `kvstore`, in which the command runs kvctl. `kvctl up` itself runs on the host."""
        product = self._site.product
        paths = {"/usr", sys.prefix, sys.base_prefix, product.tree, product.bin.parent}
        options = [
            *(f"--volume={path}:{path}:ro" for path in paths),
            f"--volume={up_directory}:{up_directory}",
        ]
        options += ["--network=host", f"--env=PATH={product.bin}:/usr/bin", "--restart=always"]
        options += [f"--env=KVCTL_CONFIG={up_directory}/kvctl.yaml", "--stop-signal=SIGKILL"]
        await docker("run", "-d", "--name=kvstore", *options, IMAGE, "sleep", "infinity")

    async def kvctl(self, *words):
        return await self._first("exec", "kvstore", "kvctl", *words)

    async def start_deployment(self, version, *flags):
        command = ["env", f"--chdir={self._project}", self._site.kvctl, "deploy", *flags]
        return await self._site.programs.start("deploy", command, self._environment | {"VERSION": version})

    async def deploy(self, version, *flags):
        """Runs `kvctl deploy`, and returns its exit status."""
        return await (await self.start_deployment(version, *flags)).wait_exit()

    async def kill_lock(self):
        """Kills the `kvctl lock` of the running deployment."""
        lines = (await self._first("top", "kvstore", "-o", "pid,args")).splitlines()
        pid = min(int(line.split()[0]) for line in lines if "kvctl lock" in line)
        os.kill(pid, signal.SIGKILL)

    async def assert_only(self, version, *, but=""):
        """Checks that only the replicas and the worker of this version are left on each host, and that all serve. `but`
        is the address of a host that is left out."""
        dockers = [docker for address, docker in self._dockers.items() if address != but]
        for docker in dockers:
            images = await docker(
                "ps", "--all", "--filter=label=com.docker.compose.project", "--format={{.Image}}"
            )
            assert images.split() == [f"{IMAGE}:{version}"] * (REPLICAS + 1), images
        await self._site.until_served(REPLICAS * len(dockers), version)

    def versions_served(self):
        """Returns the versions that the built-in proxies have served since the visitors began to count."""
        return {name.partition("-")[0] for name in self._site.columns[Column.BUILTIN].served_since(0)}


class TutorialServer(Server):
    """One host, which the command reaches without SSH."""

    async def start(self):
        await super().start(replicas=REPLICAS)

    async def _start_containers(self, names):
        await self.up.wait_line("all parts are ready", 60)
        self.recipe = Recipe(self, {LOCAL: self.engine.docker}, self.engine.environment)
        await self.recipe.install([self.up_directory])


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

    async def shut_down(self):
        """Stops the containers, which exit without finishing their requests, and `kvctl up`."""
        await asyncio.to_thread(self.engine.stop)
        await self._up.stop(40)

    async def reboot(self):
        await self.shut_down()
        await self.boot()

    async def boot(self):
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
        await self.recipe.install([host.up_directory for host in self.hosts])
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
