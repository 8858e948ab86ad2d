"""One server with containers, on which `kvctl up` and Traefik route to the same site."""

import os

from kvstore.up.status import part_of, query
from tests.system.availability.clients import SITE
from tests.system.availability.engines import Docker, StandIn
from tests.system.availability.site import Column, Site
from tests.system.availability.visitors import Visitors, proxy_at
from tools.launcher.hosts import run_shell
from tools.launcher.programs import require_program
from tools.launcher.waiting import until

BUILTIN_PORT, TRAEFIK_PORT = 8081, 8082
LABELS = {
    "kvstore.route": SITE,
    "kvstore.check": "/healthz",
    "traefik.http.routers.shop.rule": f"Host(`{SITE}`)",
    "traefik.http.services.shop.loadbalancer.server.port": "8000",
}


class Server(Site):
    """A server whose `engine` is Docker or, if the variable STAND_IN is set, a stand-in without Traefik."""

    async def start(self, *containers, replicas=0, labels=None):
        """Starts the containers with these names, or else `replicas` of v0 with Compose, and then the traffic."""
        run_shell("ip link set lo up; mount -t tmpfs tmpfs /run")  # Concurrent engines would share /run.
        self._labels, self._replicas = LABELS | (labels or {}), replicas
        self.engine = (StandIn if os.environ.get("STAND_IN") else Docker)(self)
        await self.engine.start()
        self.up_directory = self.directory / "up"
        flags = [f"--dir={self.up_directory}", f"--engine={self.engine.url}"]
        self.up = await self.programs.start(
            "up", [self.kvctl, "up", *flags, f"--listen=127.0.0.1:{BUILTIN_PORT}"]
        )
        columns = {Column.BUILTIN: Visitors(proxy_at(BUILTIN_PORT))}
        if isinstance(self.engine, Docker):
            await self._start_traefik()
            columns[Column.TRAEFIK] = Visitors(proxy_at(TRAEFIK_PORT))
        await self._start_containers(containers)
        await self.up.wait_line("all parts are ready", 60)
        await self.start_traffic(columns, replicas or len(containers))

    async def _start_containers(self, names):
        for name in names:
            await self.run(name)
        if self._replicas:
            await self.compose_up("v0")

    async def _start_traefik(self):
        flags = ["--global.checknewversion=false", f"--providers.docker.endpoint={self.engine.url}"]
        flags.append(f"--entrypoints.web.address=127.0.0.1:{TRAEFIK_PORT}")
        await self.programs.start("traefik", [require_program("traefik"), *flags])

    async def run(self, name):
        await self.engine.run(name, self._labels)

    async def compose_up(self, version):
        self.engine.write_compose_file(version, self._replicas, self._labels)
        await self.engine.compose("up", "--detach")

    async def switch(self, *words):
        """Runs `kvctl services switch`, and returns its exit status."""
        environment = {"KVCTL_CONFIG": str(self.up_directory / "kvctl.yaml"), "DOCKER_HOST": self.engine.url}
        program = await self.programs.start("switch", [self.kvctl, "services", "switch", *words], environment)
        return await program.wait_exit()

    async def signal_announcer(self, number):
        """Sends a signal to the announcer, and waits until `kvctl up` has restarted it."""

        def announcer():
            return part_of(query(str(self.up_directory)), "announcer")

        pid = announcer()["pid"]
        os.kill(pid, number)
        await until(
            lambda: announcer().get("pid") != pid and announcer()["state"] == "ready", "a new announcer"
        )
