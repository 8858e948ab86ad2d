"""Servers with containers whose visitors use HTTPS and HTTP/2."""

import functools
import sys
from pathlib import Path

from tests.system.availability.clients import SITE, Http1Client, Http2Client
from tests.system.availability.engines import IMAGE, Docker
from tests.system.availability.server import LABELS
from tests.system.availability.site import Column, Site
from tests.system.availability.visitors import PAGE_S, Visitors, proxy_at
from tools.launcher.certificates import Authority
from tools.launcher.hosts import run_shell
from tools.launcher.programs import require_program

HTTPS_PORT = 443
WSGI = Path(__file__).with_name("wsgi.py")
GUNICORN_WORKERS = 4
"""Far fewer workers than visitors, so that most requests wait in the accept queue."""


class HttpsSite(Site):
    """A site with a certificate from its own CA."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._authority = Authority(self.directory / "tls")
        self.pair = self._authority.issue("site", hosts=[SITE])

    async def start_https_traffic(self, address, instance_count):
        columns = {
            column: Visitors(address, functools.partial(client, self._authority.cert))
            for column, client in ((Column.HTTPS, Http1Client), (Column.HTTP2, Http2Client))
        }
        await self.start_traffic(columns, instance_count)


class HttpsServer(HttpsSite):
    """A server with Docker, on which `kvctl up` runs as a process."""

    async def start(self, *containers):
        """Starts the containers with these names, and then the traffic."""
        run_shell("ip link set lo up; mount -t tmpfs tmpfs /run")  # Concurrent engines would share /run.
        self.engine = Docker(self)
        await self.engine.start()
        for name in containers:
            await self.engine.run(name, LABELS)
        flags = [f"--engine={self.engine.url}", f"--tls-cert={self.pair.cert}", f"--tls-key={self.pair.key}"]
        await self._start_up([self.kvctl, "up", *flags])
        await self.start_https_traffic(proxy_at(HTTPS_PORT), len(containers))

    async def _start_up(self, command):
        up = await self.programs.start("up", [*command, f"--dir={self.directory}/up"])
        await up.wait_line("all parts are ready", 60)


class ContainerizedServer(HttpsServer):
    """A server on which `kvctl up` is the first process of the container `kvstore`, with the README's options. The
    container mounts the wheel's environment, so that no image has to be built."""

    async def _start_up(self, command):
        await self.run_up("kvstore", command)

    async def run_up(self, name, command, proxy_flags=(), run_options=()):
        """Starts a container, which has the data of any earlier one with this name, and waits until it is ready."""
        paths = {"/usr", sys.prefix, sys.base_prefix, self.product.bin.parent, self.pair.cert.parent}
        (data := self.directory / name).mkdir(exist_ok=True)
        options = [f"--volume={path}:{path}:ro" for path in paths]
        options += [f"--volume={path}:{path}" for path in (data, self.engine.url.removeprefix("unix://"))]
        options += [f"--name={name}", "--restart=unless-stopped", "--network=host", "--user=0", *run_options]
        await self.engine.docker("run", "-d", *options, IMAGE, *command, f"--dir={data}", "--", *proxy_flags)
        await self.until_up_is_ready(name)

    async def until_up_is_ready(self, name="kvstore"):
        """Waits until the latest start of the container has finished."""
        since = await self.engine.docker("inspect", "--format={{.State.StartedAt}}", name)
        command = [require_program("docker"), "logs", "--follow", f"--since={since}", name]
        log = await self.programs.start("up", command, self.engine.environment)
        await log.wait_line("all parts are ready", 60)


class GunicornServer(HttpsServer):
    """A server whose containers run gunicorn with sync workers."""

    application_paths = (WSGI, sys.prefix, sys.base_prefix)

    def application(self, name, port):
        flags = [f"--bind=:{port}", f"--workers={GUNICORN_WORKERS}", "--worker-tmp-dir=/dev/shm"]
        flags += [f"--env=NAME={name}", f"--env=PAGE_S={PAGE_S}", f"--chdir={WSGI.parent}"]
        return [require_program("gunicorn"), *flags, f"{WSGI.stem}:application"]
