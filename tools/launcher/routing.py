"""Runs announcers, web servers and routers for one service on loopback."""

import contextlib
import os
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from aiohttp import web

from tools.launcher.ports import free_ports
from tools.launcher.process import Program, Programs
from tools.launcher.programs import KVCTL

ROOT = Path(__file__).parents[2]


@dataclass(slots=True)
class Environment:
    """The store and the service that one test or benchmark uses, and the programs that it starts."""

    service: str
    endpoint: str
    programs: Programs
    web_pids: dict[str, int] = field(default_factory=dict)
    """The process ID of each instance's web server."""
    kvctl_command: Sequence[str] = KVCTL
    tree: Path = ROOT
    """The source tree that supplies the configurations of the proxies."""

    async def kvctl(self, name: str, *arguments: str) -> Program:
        """Starts kvctl against the store. `name` identifies the program in error messages."""
        environment = {"KVCTL_ENDPOINTS": self.endpoint, "PYTHONUNBUFFERED": "1"}
        return await self.programs.start(name, [*self.kvctl_command, *arguments], environment)

    async def announce(self, name: str, *options: str, port: int = 0) -> Program:
        """Calls start_announce(), and waits until the instance is announced."""
        announcer = await self.start_announce(name, *options, port=port)
        await announcer.wait_line("announced ")
        return announcer

    async def start_announce(self, name: str, *options: str, port: int = 0) -> Program:
        """Starts `kvctl announce` with a web server that responds with the instance's name. Returns the announcer."""
        port = port or free_ports(1)[0]
        command = [sys.executable, "-m", "kvstore.demo.webserver", name, str(port)]
        words = ["announce", self.service, f"--id={name}", f"--address=127.0.0.1:{port}", "--check=/"]
        announcer = await self.kvctl(name, *words, "--interval=50ms", *options, "--", *command)
        self.web_pids[name] = int((await announcer.wait_line(r"started .*, pid (\d+)"))[1])
        return announcer

    async def drain(self, name: str, *options: str) -> None:
        """Drains an instance, or ends its drain if the option is --undo."""
        drain = await self.kvctl("drain", "drain", f"{self.service}/{name}", *options)
        await drain.wait_line("gets new requests again" if options else "draining; to undo")

    def kill_web(self, name: str) -> None:
        os.kill(self.web_pids[name], signal.SIGKILL)

    async def builtin(self, *options: str) -> str:
        """Starts the built-in proxy, and returns its URL."""
        proxy = await self.kvctl(
            "proxy", "route", "builtin", f"--service={self.service}", "--listen=127.0.0.1:0", *options
        )
        return f"http://{(await proxy.wait_line('listening on (.*)'))[1]}/"

    def kill_orphans(self) -> None:
        """Kills the web servers whose announcer was killed."""
        for pid in self.web_pids.values():
            with contextlib.suppress(OSError):
                if "webserver" in Path(f"/proc/{pid}/cmdline").read_text():
                    os.kill(pid, signal.SIGKILL)


@contextlib.asynccontextmanager
async def environment(service: str, endpoint: str) -> AsyncIterator[Environment]:
    """Yields an Environment, and stops its programs afterwards."""
    env = Environment(service, endpoint, Programs())
    try:
        async with env.programs:
            yield env
    finally:
        env.kill_orphans()


@contextlib.asynccontextmanager
async def http_server(
    handler: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]], port: int = 0
) -> AsyncIterator[str]:
    """Runs an HTTP server in this process, and yields its address. A handler is cancelled if its client disconnects."""
    server = web.Server(handler, handler_cancellation=True, access_log=None, auto_decompress=False)
    runner = web.ServerRunner(server, shutdown_timeout=0.1)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", port).start()
        yield "{}:{}".format(*runner.addresses[0])
    finally:
        await runner.cleanup()
